//! HTML report of a run: faults, leaders, and the duration of each operation over time.

use std::{collections::BTreeMap, fmt::Write, time::Duration};

use crate::{
    checkers::{Anomaly, disk_audit::LeaderTerm},
    history::{Entry, Event, Kind},
};

/// Width of the chart's time axis, in SVG units.
const WIDTH: f64 = 1200.0;
/// Width of the labels on the left.
const LEFT: f64 = 90.0;
/// Height of the chart's area for operations.
const HEIGHT: f64 = 300.0;
/// Top of the area for operations. Faults and leaders are drawn above it.
const TOP: f64 = 70.0;
/// Maximum number of successful operations in the chart. If there are more, only every n-th one is drawn.
const DRAWN_MAX: usize = 6000;
/// Range of the logarithmic axis for durations, as powers of ten in ms.
const POWERS: (f64, f64) = (-1.0, 4.5);
/// Colours of the masters, which people with colour blindness can distinguish.
const MASTERS: [&str; 5] = ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9"];

/// Content of the report.
pub(crate) struct Page<'a> {
    /// Command line of the run.
    pub(crate) title: String,
    pub(crate) verdict: String,
    /// Statistics of the run, as texts.
    pub(crate) counts: Vec<String>,
    pub(crate) entries: &'a [Entry],
    pub(crate) leader_terms: &'a [LeaderTerm],
    pub(crate) anomalies: &'a [Anomaly],
    /// Wall-clock time at the start of the history, in ms since the Unix epoch.
    pub(crate) begun_ms: u64,
}

/// A finished operation.
struct Operation {
    from: Duration,
    to: Duration,
    kind: Kind,
}

impl Page<'_> {
    /// Renders the report as one self-contained HTML document.
    pub(crate) fn html(&self) -> String {
        let mut text = String::from(
            "<!doctype html><meta charset=utf-8><style>body{font:14px sans-serif;margin:2em;max-width:80em}\
             svg{width:100%;font:11px sans-serif}td,th{padding:.1em .6em;vertical-align:top;text-align:left}</style>",
        );
        let mut add = |part: String| text.push_str(&part);
        add(format!(
            "<title>{0}</title><h1>Chaos run</h1><p><code>mesarch-jepsen {0}</code></p>",
            escaped(&self.title)
        ));
        add(format!("<p><strong>{}</strong></p>", escaped(&self.verdict)));
        let counts = self.counts.iter().map(|count| format!("<li>{}</li>", escaped(count)));
        add(format!("<ul>{}</ul>", counts.collect::<String>()));

        add(self.chart());
        add("<p>Each dot is an operation with its start and duration. Green: done. Grey: not done. Red: outcome \
             unknown. Red bands are faults; the bar below them shows the leaders.</p>"
            .to_owned());

        add(table("Anomalies", ["guarantee", "subject", "observation", "count"], self.anomalies_by_kind()));
        let faults = self.faults().into_iter().map(|(from, to, what)| {
            [format!("{:.3} s", from.as_secs_f64()), format!("{:.3} s", (to - from).as_secs_f64()), what]
        });
        add(table("Faults", ["start", "duration", "fault"], faults));
        text
    }

    /// Groups equal anomalies and counts them, because a lasting one is found thousands of times.
    fn anomalies_by_kind(&self) -> impl Iterator<Item = [String; 4]> {
        let mut times = BTreeMap::new();
        for Anomaly { promise, about, seen } in self.anomalies {
            *times.entry((format!("{promise:?}"), about, seen)).or_insert(0) += 1;
        }
        times
            .into_iter()
            .map(|((promise, about, seen), times)| [promise, about.clone(), seen.clone(), format!("{times}")])
    }

    fn end(&self) -> f64 {
        self.entries.last().map_or(1.0, |entry| entry.at.as_secs_f64()).max(0.001)
    }

    fn x(&self, at: Duration) -> f64 {
        LEFT + at.as_secs_f64() / self.end() * WIDTH
    }

    fn chart(&self) -> String {
        let mut svg = format!(
            "<svg viewBox='0 0 {} {}' role=img><title>Operations, faults and leaders over time</title>",
            LEFT + WIDTH + 10.0,
            TOP + HEIGHT + 25.0
        );
        self.draw_axes(&mut svg);
        self.draw_faults(&mut svg);
        self.draw_leader_terms(&mut svg);

        let done = operations(self.entries);
        let good = done.iter().filter(|done| done.kind == Kind::Ok).count();
        let every = good.div_ceil(DRAWN_MAX).max(1);
        let mut seen = 0;
        for operation in &done {
            seen += usize::from(operation.kind == Kind::Ok);
            if operation.kind == Kind::Ok && !seen.is_multiple_of(every) {
                continue;
            }

            let colour = match operation.kind {
                Kind::Ok => "#2a2",
                Kind::Fail => "#999",
                _ => "#d00",
            };
            put(
                &mut svg,
                format_args!(
                    "<circle cx='{:.1}' cy='{:.1}' r='1.6' fill='{colour}'/>",
                    self.x(operation.from),
                    y(operation.to - operation.from)
                ),
            );
        }

        svg + "</svg>"
    }

    fn draw_axes(&self, svg: &mut String) {
        for power in (POWERS.0 as i32)..=(POWERS.1 as i32) {
            let ms = 10_f64.powi(power);
            let y = y(Duration::from_secs_f64(ms / 1000.0));
            let right = LEFT + WIDTH;
            put(svg, format_args!("<line x1='{LEFT}' x2='{right}' y1='{y:.1}' y2='{y:.1}' stroke='#eee'/>"));
            put(svg, format_args!("<text x='4' y='{:.1}'>{ms} ms</text>", y + 4.0));
        }

        let step = (self.end() / 12.0).ceil().max(1.0);
        for number in 0..=(self.end() / step) as u32 {
            let at = Duration::from_secs_f64(f64::from(number) * step);
            let x = self.x(at);
            let y = TOP + HEIGHT + 16.0;
            put(svg, format_args!("<text x='{x:.1}' y='{y:.1}'>{} s</text>", at.as_secs()));
        }

        put(svg, format_args!("<text x='4' y='30'>faults</text><text x='4' y='58'>leader, term</text>"));
    }

    fn draw_faults(&self, svg: &mut String) {
        for (from, to, what) in self.faults() {
            let x = self.x(from);
            let width = (self.x(to) - self.x(from)).max(1.0);
            let height = TOP + HEIGHT - 15.0;
            put(
                svg,
                format_args!(
                    "<rect x='{x:.1}' y='15' width='{width:.1}' height='{height}' fill='#d00' fill-opacity='.12'>\
                 <title>{}</title></rect>",
                    escaped(&what)
                ),
            );
        }
    }

    fn draw_leader_terms(&self, svg: &mut String) {
        let at = |ms: u64| Duration::from_millis(ms.saturating_sub(self.begun_ms));
        let last = Duration::from_secs_f64(self.end());
        for (number, leader_term) in self.leader_terms.iter().enumerate() {
            let to = self.leader_terms.get(number + 1).map_or(last, |next| at(next.from_ms)).min(last);
            let x = self.x(at(leader_term.from_ms).min(last));
            let end = self.x(to);
            let colour = MASTERS[leader_term.master as usize % MASTERS.len()];

            put(
                svg,
                format_args!(
                    "<rect x='{x:.1}' y='45' width='{:.1}' height='18' fill='{colour}'><title>master {}, term \
                 {}</title></rect>",
                    (end - x).max(1.0),
                    leader_term.master,
                    leader_term.term
                ),
            );

            if end - x > 30.0 {
                put(
                    svg,
                    format_args!(
                        "<text x='{:.1}' y='58' fill='#fff'>{}, {}</text>",
                        x + 3.0,
                        leader_term.master,
                        leader_term.term
                    ),
                );
            }
        }
    }

    /// Start, end and description of each fault.
    fn faults(&self) -> Vec<(Duration, Duration, String)> {
        // Each fault has two entries: its start, and its end with the description.
        let mut begun = None;
        let mut faults = Vec::new();
        for entry in self.entries {
            let Event::Fault { what } = &entry.event else { continue };
            match begun.take() {
                None => begun = Some(entry.at),
                Some(from) => faults.push((from, entry.at, what.clone())),
            }
        }

        let last = self.entries.last().map_or(Duration::ZERO, |entry| entry.at);
        if let Some(from) = begun {
            faults.push((from, last, "did not end".to_owned()));
        }
        faults
    }
}

/// Finished operations of clients, in order of their ends.
fn operations(entries: &[Entry]) -> Vec<Operation> {
    let mut open: BTreeMap<u32, Duration> = BTreeMap::new();
    let mut done = Vec::new();
    for entry in entries {
        match entry.kind {
            Kind::Info => {}
            Kind::Invoke => {
                open.insert(entry.process, entry.at);
            }
            kind => {
                if let Some(from) = open.remove(&entry.process) {
                    done.push(Operation { from, to: entry.at, kind });
                }
            }
        }
    }
    done
}

/// Vertical position of a duration. Longer durations are higher up.
fn y(took: Duration) -> f64 {
    let power = (took.as_secs_f64() * 1000.0).max(f64::MIN_POSITIVE).log10().clamp(POWERS.0, POWERS.1);
    TOP + HEIGHT * (1.0 - (power - POWERS.0) / (POWERS.1 - POWERS.0))
}

fn put(svg: &mut String, what: std::fmt::Arguments<'_>) {
    svg.write_fmt(what).expect("a String takes everything");
}

fn table<const N: usize>(title: &str, heads: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: String = rows.map(|cells| row("td", cells.each_ref().map(String::as_str))).collect();
    if rows.is_empty() {
        return format!("<h2>{title}</h2><p>none</p>");
    }
    format!("<h2>{title}</h2><table>{}{rows}</table>", row("th", heads))
}

fn row<const N: usize>(tag: &str, cells: [&str; N]) -> String {
    let cells = cells.map(|cell| format!("<{tag}>{}</{tag}>", escaped(cell)));
    format!("<tr>{}</tr>", cells.concat())
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&#39;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::Promise;

    #[test]
    fn the_html_report_shows_faults_leaders_and_anomalies() {
        let entry = |ms, process, kind, event| Entry { at: Duration::from_millis(ms), process, kind, event };
        let accept = || Event::Accept { tasks: vec!["t".to_owned()] };
        let fault = |what: &str| Event::Fault { what: what.to_owned() };
        let entries = [
            entry(1, 1, Kind::Invoke, accept()),
            entry(5, 0, Kind::Info, fault("begins")),
            entry(9, 1, Kind::Unknown, accept()),
            entry(20, 0, Kind::Info, fault("killed <1>")),
            entry(30, 1, Kind::Invoke, accept()),
            entry(31, 1, Kind::Ok, accept()),
        ];
        let twice =
            Anomaly { promise: Promise::RunsOnce, about: "t".to_owned(), seen: "2 starts".to_owned() };
        let page = Page {
            title: "t".to_owned(),
            verdict: "2 anomalies".to_owned(),
            counts: vec!["faults 1".to_owned()],
            entries: &entries,
            leader_terms: &[LeaderTerm { term: 3, master: 2, from_ms: 100 }],
            anomalies: &[twice.clone(), twice],
            begun_ms: 100,
        };
        let html = page.html();
        for part in [
            "killed &lt;1&gt;",
            "master 2, term 3",
            "fill='#d00'/>",
            "fill='#2a2'/>",
            "<strong>2 anomalies</strong>",
            "<li>faults 1</li>",
            "<td>2 starts</td><td>2</td>",
        ] {
            assert!(html.contains(part), "{part} is not in {html}");
        }
        assert_eq!(html.matches("<circle").count(), 2);
        assert_eq!(html.matches("2 starts").count(), 1);
        assert!(y(Duration::ZERO) > y(Duration::from_secs(1)));
    }
}
