//! Renders a page's frame, text and tables as HTML. Timelines and charts are drawn elsewhere.

use std::fmt::Write as _;

use crate::svg::{STYLE, escaped};
use crate::{Section, Table, chart, timeline};

/// The styles of text and tables. Drawings have their own.
const FRAME: &str = "\
:root { color-scheme: light dark; }
body { font: 15px/1.5 system-ui, \"Segoe UI\", \"Liberation Sans\", sans-serif; margin: 2em; color: #1f2328; background: #ffffff; }
h1 { font-size: 1.5em; } h2 { font-size: 1.15em; margin-top: 2em; } p { max-width: 50em; }
pre { padding: 0.8em; overflow-x: auto; background: #f6f8fa; }
figure { margin: 0; overflow-x: auto; }
table { border-collapse: collapse; } th, td { padding: 0.2em 0.8em; border-bottom: 1px solid #d8dee4; text-align: left; vertical-align: top; }
td.number, th.number { text-align: right; font-variant-numeric: tabular-nums; }
@media (prefers-color-scheme: dark) { body { color: #e6edf3; background: #0d1117; } pre { background: #161b22; } th, td { border-color: #30363d; } }
";

pub(crate) fn draw(title: &str, sections: &[(String, Section)]) -> String {
    let title = escaped(title);
    let mut page = format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n<title>{title}</title>\n\
         <style>\n{FRAME}{STYLE}</style>\n</head>\n<body>\n<h1>{title}</h1>\n"
    );
    for (heading, section) in sections {
        if !heading.is_empty() {
            let _ = writeln!(page, "<h2>{}</h2>", escaped(heading));
        }
        match section {
            Section::Text(text) => paragraphs(&mut page, text),
            Section::Verbatim(text) => {
                let _ = writeln!(page, "<pre>{}</pre>", escaped(text));
            }
            Section::Table(table) => rows(&mut page, table),
            Section::Timeline(timeline) => figure(&mut page, &timeline::embedded(timeline)),
            Section::Chart(chart) => figure(&mut page, &chart::draw(chart)),
        }
    }
    page.push_str("</body>\n</html>\n");
    page
}

fn figure(page: &mut String, svg: &str) {
    let _ = writeln!(page, "<figure>\n{svg}</figure>");
}

fn paragraphs(page: &mut String, text: &str) {
    for paragraph in text.split("\n\n").filter(|text| !text.trim().is_empty()) {
        let _ = writeln!(page, "<p>{}</p>", escaped(paragraph.trim()));
    }
}

fn rows(page: &mut String, table: &Table) {
    let digits = |cell: &String| cell.starts_with(|first: char| first.is_ascii_digit());
    let cells = |column: usize| table.rows.iter().filter_map(move |row| row.get(column));
    let is_number = |column: usize| cells(column).next().is_some() && cells(column).all(digits);
    page.push_str("<table>\n");
    let mut row = |kind: &str, row: &[String]| {
        page.push_str("<tr>");
        for (column, cell) in row.iter().enumerate() {
            let class = if is_number(column) {
                " class=\"number\""
            } else {
                ""
            };
            let _ = write!(page, "<{kind}{class}>{}</{kind}>", escaped(cell));
        }
        page.push_str("</tr>\n");
    };
    row("th", &table.head);
    for cells in &table.rows {
        row("td", cells);
    }
    page.push_str("</table>\n");
}
