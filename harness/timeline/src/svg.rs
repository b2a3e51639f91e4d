//! Writes valid SVG: elements, numbers and escaped text.
//!
//! It knows nothing of lanes or axes. The classes are styled in `style.css`.

use std::fmt::Write as _;

/// The style sheet, with light and dark themes.
pub(crate) const STYLE: &str = include_str!("style.css");

/// The width of a label's character in pixels. It is above the average, so that text fits.
pub(crate) const CHARACTER: f64 = 6.3;
/// The line height of a label.
pub(crate) const LINE: f64 = 13.0;

/// A drawing. Each element is drawn over the earlier ones.
#[derive(Default)]
pub(crate) struct Svg {
    body: String,
}

impl Svg {
    pub(crate) fn rect(&mut self, class: &str, at: (f64, f64), size: (f64, f64), title: &str) {
        let (x, y) = (number(at.0), number(at.1));
        let (width, height) = (number(size.0.max(0.0)), number(size.1.max(0.0)));
        let shape = format!(
            "<rect class=\"{class}\" x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\""
        );
        self.element("rect", &shape, title);
    }

    /// A path; `steps` is SVG path data.
    pub(crate) fn path(&mut self, class: &str, steps: &str, title: &str) {
        self.element(
            "path",
            &format!("<path class=\"{class}\" d=\"{steps}\""),
            title,
        );
    }

    pub(crate) fn line(&mut self, class: &str, from: (f64, f64), to: (f64, f64)) {
        let steps = format!("{}L{}", point("M", from), point("", to));
        self.path(class, &steps, "");
    }

    /// One line of text. `at` is the start of its baseline, or the anchor that its class selects.
    pub(crate) fn text(&mut self, class: &str, at: (f64, f64), text: &str) {
        self.turned(class, at, "", text);
    }

    /// Like [`Self::text`], rotated to read upwards.
    pub(crate) fn text_upwards(&mut self, class: &str, at: (f64, f64), text: &str) {
        let turn = format!(
            " transform=\"rotate(-90 {} {})\"",
            number(at.0),
            number(at.1)
        );
        self.turned(class, at, &turn, text);
    }

    fn turned(&mut self, class: &str, at: (f64, f64), turn: &str, text: &str) {
        let (x, y) = (number(at.0), number(at.1));
        let text = escaped(text);
        let _ = writeln!(
            self.body,
            "<text class=\"{class}\" x=\"{x}\" y=\"{y}\"{turn}>{text}</text>"
        );
    }

    fn element(&mut self, name: &str, shape: &str, title: &str) {
        let _ = if title.is_empty() {
            writeln!(self.body, "{shape}/>")
        } else {
            writeln!(
                self.body,
                "{shape}><title>{}</title></{name}>",
                escaped(title)
            )
        };
    }

    /// The drawing as an element of a page that has [`STYLE`].
    pub(crate) fn embedded(self, size: (f64, f64)) -> String {
        self.whole(size, "")
    }

    /// The drawing as a standalone file.
    pub(crate) fn standalone(self, size: (f64, f64)) -> String {
        self.whole(size, &format!("<style>\n{STYLE}</style>\n"))
    }

    fn whole(self, (width, height): (f64, f64), style: &str) -> String {
        let (width, height) = (number(width), number(height));
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
             viewBox=\"0 0 {width} {height}\">\n{style}\
             <rect class=\"paper\" width=\"{width}\" height=\"{height}\"/>\n{}</svg>\n",
            self.body
        )
    }
}

/// A path command: `M`, `L` or nothing, then coordinates.
pub(crate) fn point(step: &str, (x, y): (f64, f64)) -> String {
    format!("{step}{} {}", number(x), number(y))
}

/// Formats a coordinate to a tenth of a pixel.
pub(crate) fn number(value: f64) -> String {
    let text = format!("{value:.1}");
    let short = text.strip_suffix(".0").unwrap_or(&text);
    if short == "-0" { "0" } else { short }.to_owned()
}

/// Escapes text for HTML and XML, including attributes. Characters that XML forbids are replaced.
pub(crate) fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\n' | '\t' => escaped.push(character),
            '\u{fffe}' | '\u{ffff}' => escaped.push('\u{fffd}'),
            character if character.is_control() => escaped.push('\u{fffd}'),
            character => escaped.push(character),
        }
    }
    escaped
}

/// Wraps text into lines of at most `width` characters, after spaces if possible. Text beyond `lines` is replaced with
/// an ellipsis.
pub(crate) fn wrap(text: &str, width: usize, lines: usize) -> Vec<String> {
    let mut wrap = Vec::new();
    for part in text.lines() {
        let mut rest: Vec<char> = part.trim_end().chars().collect();
        while rest.len() > width {
            let space = rest[..=width]
                .iter()
                .rposition(|character| *character == ' ');
            let end = space.filter(|at| *at > 0).unwrap_or(width);
            wrap.push(rest.drain(..end).collect());
            while rest.first() == Some(&' ') {
                rest.remove(0);
            }
        }
        wrap.push(rest.into_iter().collect::<String>());
    }
    if wrap.len() > lines {
        wrap.truncate(lines);
        if let Some(last) = wrap.last_mut() {
            while last.chars().count() >= width {
                last.pop();
            }
            last.push('…');
        }
    }
    wrap
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped_and_invalid_xml_characters_are_replaced() {
        assert_eq!(
            escaped("a<b> & \"c\"\n\0"),
            "a&lt;b&gt; &amp; &quot;c&quot;\n\u{fffd}"
        );
    }

    #[test]
    fn numbers_are_short() {
        let numbers = [0.0, -0.01, 12.0, 12.34].map(number);
        assert_eq!(numbers, ["0", "0", "12", "12.3"]);
    }

    #[test]
    fn text_wraps_after_spaces_and_ends_in_an_ellipsis() {
        assert_eq!(wrap("read n3 of a", 8, 9), ["read n3", "of a"]);
        assert_eq!(wrap("0123456789", 4, 9), ["0123", "4567", "89"]);
        assert_eq!(wrap("one\ntwo three", 9, 2), ["one", "two three"]);
        assert_eq!(wrap("one two three four", 5, 2), ["one", "two…"]);
        assert_eq!(wrap("12345 12345 1", 5, 2), ["12345", "1234…"]);
    }
}
