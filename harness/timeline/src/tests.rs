//! Every drawing contains its input, escaped, and is well-formed and deterministic.

use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const EVIL: &str = "<script>alert(\"&\")</script>";

fn timeline(scale: Scale) -> Timeline {
    let mut timeline = Timeline::new(scale);
    let one = timeline.lane("mounts", "mount 1");
    let two = timeline.lane("nodes", "node 1");
    let read = Span::new(Kind::Call, ms(10), Some(ms(12)), "read\n=> 0 bytes");
    timeline.span(one, read.wrong("a filesystem would have answered 5 bytes"));
    timeline.span(one, Span::new(Kind::Call, ms(11), None, "write"));
    timeline.span(
        two,
        Span::new(Kind::Fault, ms(11), Some(ms(9000)), "cut off"),
    );
    timeline.span(two, Span::new(Kind::Term, ms(0), None, "g1"));
    timeline.point(two, Point::new(ms(12), "commits").detail(EVIL));
    timeline.arrow(Arrow::new((one, ms(10)), (two, ms(11)), "question"));
    timeline.arrow(Arrow::new((two, ms(12)), (one, ms(14)), "answer").lost());
    timeline
}

fn page() -> Page {
    let mut chart = Chart::new("ms").logarithmic();
    let figures = vec![(ms(0), 0.5), (ms(7), 80.0), (ms(9), 0.0), (ms(9), f64::NAN)];
    chart.series(Series::dots("latency", figures.clone()));
    chart.series(Series::line("most", figures));
    chart.window(Window::new(ms(3), Some(ms(5)), "node 2 killed"));
    let mut table = Table::new(["what", "how many"]);
    table.row(["reads", "17"]);
    let mut page = Page::new(EVIL);
    page.add("Text", "one\n\ntwo");
    page.add("Log", Section::Verbatim(EVIL.to_owned()));
    page.add("Table", table);
    page.add("Timeline", timeline(Scale::Events));
    page.add("Even", timeline(Scale::Even));
    page.add("Chart", chart);
    page.add("Empty", Chart::new("nothing"));
    page.add("Empty too", Timeline::new(Scale::Events));
    page
}

/// Every element that is opened is closed, in order.
fn assert_well_formed(text: &str) {
    let mut open = Vec::new();
    for tag in text.split('<').skip(1) {
        let (tag, _) = tag.split_once('>').expect("a tag ends");
        let name = tag.split([' ', '\n']).next().unwrap_or_default();
        if let Some(closed) = name.strip_prefix('/') {
            assert_eq!(open.pop(), Some(closed));
        } else if !tag.ends_with('/') && !["!DOCTYPE", "meta"].contains(&name) {
            open.push(name);
        }
    }
    assert_eq!(open, Vec::<&str>::new());
}

#[test]
fn a_page_contains_its_input_escaped() {
    let html = page().to_html();
    for text in [
        "<p>one</p>\n<p>two</p>",
        "<td class=\"number\">17</td>",
        ">node 2 killed</text>",
        ">latency</text>",
        ">mount 1</text>",
        ">nodes</text>",
        ">=&gt; 0 bytes</text>",
        ">a filesystem would have answered 5 bytes</text>",
        ">cut off</text>",
        ">commits</text>",
        ">question</text>",
        ">lost: answer</text>",
        "<h1>&lt;script&gt;alert(&quot;&amp;&quot;)&lt;/script&gt;</h1>",
    ] {
        assert!(html.contains(text), "{text} is missing");
    }
    assert!(!html.contains("<script"), "text became an element");
    assert!(!html.contains("NaN"), "a figure that is none was drawn");
}

#[test]
fn drawings_are_well_formed() {
    assert_well_formed(&page().to_html());
    for scale in [Scale::Events, Scale::Even] {
        let svg = timeline(scale).to_svg();
        assert!(svg.starts_with("<svg xmlns="));
        assert_well_formed(&svg);
    }
}

#[test]
fn the_same_input_gives_the_same_bytes() {
    assert_eq!(page().to_html(), page().to_html());
}

/// On the event scale, no box of a lane covers the next.
#[test]
fn calls_of_a_lane_do_not_cover_each_other() {
    let mut timeline = Timeline::new(Scale::Events);
    let lane = timeline.lane("", "mount");
    let calls = 40;
    for call in 0..calls {
        let from = Duration::from_nanos(call * 2);
        let to = Some(from + Duration::from_nanos(1));
        let label = "a call with a label that takes more than one line";
        timeline.span(lane, Span::new(Kind::Call, from, to, label));
    }
    let svg = timeline.to_svg();
    let attribute = |line: &str, name: &str| -> f64 {
        let (_, rest) = line.split_once(&format!(" {name}=\"")).expect("it has one");
        let (value, _) = rest.split_once('"').expect("it ends");
        value.parse().expect("a number")
    };
    let boxes = svg.lines().filter(|line| line.contains("class=\"call\""));
    let boxes: Vec<(f64, f64)> = boxes
        .map(|line| (attribute(line, "y"), attribute(line, "height")))
        .collect();
    assert_eq!(boxes.len(), 40);
    for pair in boxes.windows(2) {
        assert!(pair[0].0 + pair[0].1 <= pair[1].0, "{pair:?}");
    }
}
