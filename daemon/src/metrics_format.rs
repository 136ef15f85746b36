//! Chooses the exposition format that a scraper asks for, and encodes metrics in it.

use std::fmt::{self, Write};

use hyper::HeaderMap;
use hyper::header::ACCEPT;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::registry::Registry;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetricsFormat {
    OpenMetrics,
    /// Version 0.0.4, which every scraper reads.
    PrometheusText,
}

impl MetricsFormat {
    /// Chooses `OpenMetrics` only if the `Accept` header names it, and doesn't rank plain text higher.
    pub(crate) fn negotiate(headers: &HeaderMap) -> Self {
        let weight = accepted_weight(headers, "application/openmetrics-text");
        if weight > 0.0 && weight >= accepted_weight(headers, "text/plain") {
            Self::OpenMetrics
        } else {
            Self::PrometheusText
        }
    }

    pub(crate) const fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::PrometheusText => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    pub(crate) fn encode(self, registry: &Registry) -> Result<String, fmt::Error> {
        match self {
            Self::OpenMetrics => {
                let mut text = String::new();
                encode(&mut text, registry)?;
                Ok(text)
            }
            Self::PrometheusText => {
                let mut writer = PrometheusTextWriter::default();
                encode_registry(&mut writer, registry)?;
                Ok(writer.text)
            }
        }
    }
}

/// The highest `q` value that the `Accept` header gives a media type, or 0 if it doesn't name that type.
fn accepted_weight(headers: &HeaderMap, media_type: &str) -> f32 {
    let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut highest = 0.0_f32;
    for range in values.flat_map(|value| value.split(',')) {
        let mut parts = range.split(';').map(str::trim);
        if parts.next().is_some_and(|name| name.eq_ignore_ascii_case(media_type)) {
            let weight = parts.find_map(|parameter| parameter.strip_prefix("q=")?.parse().ok());
            highest = highest.max(weight.unwrap_or(1.0));
        }
    }
    highest
}

/// Converts `OpenMetrics`, the only text format of `prometheus-client`, line by line, so that a large response is in
/// memory only once. The samples are the same in both formats, and only the `HELP` and `TYPE` lines differ.
#[derive(Default)]
struct PrometheusTextWriter {
    text: String,
    line: String,
    /// The help text, which waits for the `TYPE` line that follows it.
    help: String,
}

impl PrometheusTextWriter {
    fn convert_line(&mut self) -> fmt::Result {
        let comment = |keyword| self.line.strip_prefix(keyword)?.trim_end().split_once(' ');
        if let Some((_, help)) = comment("# HELP ") {
            help.clone_into(&mut self.help);
        } else if let Some((name, metric_type)) = comment("# TYPE ") {
            let (suffix, metric_type) = match metric_type {
                "counter" => ("_total", "counter"),
                "info" => ("_info", "gauge"),
                // Some of PureLB's gauges have this suffix, which promtool reserves for histograms and summaries.
                "gauge" if name.ends_with("_count") => ("", "untyped"),
                other => ("", other),
            };
            writeln!(self.text, "# HELP {name}{suffix} {}", self.help)?;
            writeln!(self.text, "# TYPE {name}{suffix} {metric_type}")?;
        } else {
            self.text.push_str(&self.line);
        }

        self.line.clear();
        Ok(())
    }
}

impl Write for PrometheusTextWriter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for piece in text.split_inclusive('\n') {
            self.line.push_str(piece);
            if piece.ends_with('\n') {
                self.convert_line()?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;
    use prometheus_client::metrics::family::Family;
    use prometheus_client::metrics::gauge::Gauge;
    use prometheus_client::metrics::info::Info;

    use super::MetricsFormat::{OpenMetrics, PrometheusText};
    use super::*;

    #[test]
    fn scraper_gets_openmetrics_only_if_it_prefers_that() {
        assert_eq!(MetricsFormat::negotiate(&HeaderMap::new()), PrometheusText);

        let prometheus = "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;\
                          q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        for (accept, expected) in [
            (prometheus, OpenMetrics),
            ("text/plain; q=0.3, Application/OpenMetrics-Text; q=0.4", OpenMetrics),
            ("text/plain;version=0.0.4;q=1,*/*;q=0.1", PrometheusText),
            ("application/openmetrics-text;q=0.5,text/plain", PrometheusText),
            ("application/openmetrics-text;q=0", PrometheusText),
            ("application/openmetrics-text;q=NaN", PrometheusText),
            ("*/*", PrometheusText),
            (";,;q=,é", PrometheusText),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            assert_eq!(MetricsFormat::negotiate(&headers), expected, "{accept}");
        }
    }

    #[test]
    fn formats_differ_only_in_comments() {
        let mut registry = Registry::default();
        registry.register("build", "Version", Info::new([("version", "1")]));
        registry.register("member_count", "Members", Gauge::<i64>::default());
        let moves = Family::<[(&str, &str); 1], Counter>::default();
        moves.get_or_create(&[("name", "a\n# TYPE b counter")]).inc();
        registry.register("moves", "VIP moves", moves);

        let text = PrometheusText.encode(&registry).unwrap();
        let expected = [
            "# HELP build_info Version.",
            "# TYPE build_info gauge",
            r#"build_info{version="1"} 1"#,
            "# HELP member_count Members.",
            "# TYPE member_count untyped",
            "member_count 0",
            "# HELP moves_total VIP moves.",
            "# TYPE moves_total counter",
            r#"moves_total{name="a\n# TYPE b counter"} 1"#,
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);

        let open_metrics = OpenMetrics.encode(&registry).unwrap();
        assert!(open_metrics.ends_with("# EOF\n"), "{open_metrics}");
        let is_sample = |line: &&str| !line.starts_with('#');
        let samples = open_metrics.lines().filter(is_sample);
        assert!(samples.eq(text.lines().filter(is_sample)), "{open_metrics}");
    }
}
