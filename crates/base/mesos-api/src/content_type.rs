//! Parses the headers `Content-Type`, `Accept` and `Accept-Encoding`.

/// Encoding of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ContentType {
    /// `application/json`
    Json,
    /// `application/x-protobuf`
    Protobuf,
}

/// Content type of record streams. The headers `Message-Content-Type` and `Message-Accept` name the encoding
/// of the records.
pub const RECORDIO: &str = "application/recordio";

impl ContentType {
    /// Parses a `Content-Type` header. Ignores case and parameters, unlike Mesos, which requires the exact
    /// text.
    pub fn parse(header: &str) -> Option<Self> {
        let name = without_parameters(header);
        [Self::Json, Self::Protobuf].into_iter().find(|it| name.eq_ignore_ascii_case(it.as_str()))
    }

    /// Returns the content type as text for a header.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Protobuf => "application/x-protobuf",
        }
    }

    /// Selects the encoding of a response. Prefers JSON, then protobuf. Returns `None` if the client accepts
    /// neither (status 406). A missing `Accept` header accepts everything. Several headers must be joined by
    /// commas.
    pub fn negotiate(accept: Option<&str>) -> Option<Self> {
        [Self::Json, Self::Protobuf].into_iter().find(|it| accepts(accept, it.as_str()))
    }
}

/// Returns true if the `Content-Type` header names a record stream.
pub fn is_recordio(header: &str) -> bool {
    without_parameters(header).eq_ignore_ascii_case(RECORDIO)
}

/// Returns true if the `Accept` header allows `media_type`, which must be in lower case.
///
/// The most specific matching range decides, so `application/json;q=0, */*` excludes only JSON. A quality of
/// zero excludes a type; all other quality values and the order are ignored.
pub fn accepts(accept: Option<&str>, media_type: &str) -> bool {
    let Some(accept) = accept.filter(|header| !header.trim().is_empty()) else {
        return true;
    };
    let matching =
        accept.split(',').filter_map(|range| Some((specificity(range, media_type)?, !excluded(range))));
    matching.max_by_key(|(specificity, _)| *specificity).is_some_and(|(_, allowed)| allowed)
}

/// Returns true if the `Accept-Encoding` header allows `coding`, which must be in lower case. Encodings that
/// are not named are not allowed.
pub fn accepts_encoding(accept: &str, coding: &str) -> bool {
    let named = |name: &str| accept.split(',').find(|it| without_parameters(it).eq_ignore_ascii_case(name));
    named(coding).or_else(|| named("*")).is_some_and(|range| !excluded(range))
}

/// Returns how specifically a range matches the media type, or `None` if it does not match.
fn specificity(range: &str, media_type: &str) -> Option<u8> {
    let name = without_parameters(range);
    if name.eq_ignore_ascii_case(media_type) {
        return Some(2);
    }
    if matches!(name, "*/*" | "*") {
        return Some(0);
    }
    let (main, _) = media_type.split_once('/')?;
    name.strip_suffix("/*").filter(|it| it.eq_ignore_ascii_case(main)).map(|_| 1)
}

fn excluded(range: &str) -> bool {
    let qualities = range.split(';').skip(1).filter_map(|parameter| {
        let (key, value) = parameter.split_once('=')?;
        if key.trim().eq_ignore_ascii_case("q") { value.trim().parse::<f64>().ok() } else { None }
    });
    qualities.into_iter().any(|quality| quality == 0.0)
}

fn without_parameters(header: &str) -> &str {
    header.split(';').next().unwrap_or(header).trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_ignores_case_and_parameters() {
        let check = |header: &str, expect| assert_eq!(ContentType::parse(header), expect, "{header}");
        check("application/json", Some(ContentType::Json));
        check("Application/JSON; charset=utf-8", Some(ContentType::Json));
        check(" application/x-protobuf ", Some(ContentType::Protobuf));
        check("application/x-protobuf;v=1", Some(ContentType::Protobuf));
        check("application/recordio", None);
        check("text/plain", None);
        check("application/jsonx", None);
        check("*/*", None);
        check("", None);
    }

    #[test]
    fn json_is_preferred_if_it_is_acceptable() {
        let check =
            |accept: &str, expect| assert_eq!(ContentType::negotiate(Some(accept)), expect, "{accept}");
        check("*/*", Some(ContentType::Json));
        check("application/*", Some(ContentType::Json));
        check("application/x-protobuf", Some(ContentType::Protobuf));
        check("application/x-protobuf, application/json;q=0.1", Some(ContentType::Json));
        check("APPLICATION/JSON", Some(ContentType::Json));
        check("text/html, */*;q=0.8", Some(ContentType::Json));
        check("application/json;q=0, application/x-protobuf", Some(ContentType::Protobuf));
        check("application/json; Q=0.000, */*", Some(ContentType::Protobuf));
        check("application/*;q=0, application/json", Some(ContentType::Json));
        check("application/json;q=nonsense", Some(ContentType::Json));
        check("", Some(ContentType::Json));
        check("text/html", None);
        check("text/*", None);
        check("*/*;q=0", None);
        check("application/json;q=0", None);
        assert_eq!(ContentType::negotiate(None), Some(ContentType::Json));
    }

    #[test]
    fn content_encodings_must_be_named_and_not_excluded() {
        for (accept, expect) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.5", true),
            ("*", true),
            ("", false),
            ("deflate, br", false),
            ("gzip;q=0", false),
            ("*, gzip;q=0.0", false),
            ("gzipped", false),
        ] {
            assert_eq!(accepts_encoding(accept, "gzip"), expect, "{accept}");
        }
    }

    #[test]
    fn recordio_is_negotiated_like_any_media_type() {
        assert!(is_recordio("Application/RecordIO; x=y") && !is_recordio("application/json"));
        assert!(accepts(Some("application/recordio"), RECORDIO));
        assert!(accepts(None, RECORDIO));
        assert!(!accepts(Some("application/json"), RECORDIO));
    }
}
