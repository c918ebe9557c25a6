//! Parser for URL queries, as lenient as the one of Mesos.

use std::{collections::BTreeMap, time::Duration};

use mesarch_types::duration;

/// Query parameters or form fields. If a name occurs several times, the last value is used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Query(BTreeMap<String, String>);

/// A request to `/logging/toggle`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Toggle {
    /// Return the current log level.
    Show,
    /// Change the log level for a limited time.
    Set {
        /// The new level. 0 is the configured level.
        level: u32,
        /// Time after which the level is reset to the configured one.
        duration: Duration,
    },
}

impl Query {
    /// Parses a query. Never fails: text without `=` becomes a name with an empty value.
    pub fn parse(query: Option<&str>) -> Self {
        Self(form_urlencoded::parse(query.unwrap_or_default().as_bytes()).into_owned().collect())
    }

    /// Returns the value of a parameter. Empty if the parameter has no value.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns a number of items, for example a limit. As in Mesos, a negative number means that there is no
    /// limit, and a text that is not an integer of 32 bits counts as missing.
    pub fn count(&self, name: &str) -> Option<usize> {
        let number: i32 = self.get(name)?.parse().ok()?;
        Some(usize::try_from(number).unwrap_or(usize::MAX))
    }

    /// Returns the JSONP callback. Ignores callbacks that are not a plain JavaScript name or path, to prevent
    /// script injection.
    pub fn jsonp(&self) -> Option<&str> {
        let plain = |name: &&str| {
            !name.is_empty()
                && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'$' | b'.'))
        };
        self.get("jsonp").filter(plain)
    }

    /// Removes all parameters except `names`, so that requests that differ only in other parameters compare
    /// as equal.
    pub fn only(mut self, names: &[&str]) -> Self {
        self.0.retain(|name, _| names.contains(&name.as_str()));
        self
    }

    /// Returns the content type of the response: JavaScript for JSONP, otherwise JSON.
    pub fn media(&self) -> &'static str {
        if self.jsonp().is_some() { "text/javascript" } else { "application/json" }
    }

    /// Wraps a JSON body into a call of the JSONP callback, if there is one. Returns the body and its content
    /// type.
    pub fn wrap(&self, json: Vec<u8>) -> (Vec<u8>, &'static str) {
        let Some(function) = self.jsonp() else {
            return (json, self.media());
        };
        let mut wrapped = Vec::with_capacity(json.len() + function.len() + 3);
        wrapped.extend_from_slice(function.as_bytes());
        wrapped.push(b'(');
        wrapped.extend_from_slice(&json);
        wrapped.extend_from_slice(b");");
        (wrapped, self.media())
    }

    /// Parses the parameters of `/logging/toggle`: `level` and `duration`, or neither.
    ///
    /// # Errors
    /// Returns the text of the response (status 400) if only one parameter is present or a value is invalid.
    pub fn toggle(&self) -> Result<Toggle, String> {
        match (self.get("level"), self.get("duration")) {
            (None, None) => Ok(Toggle::Show),
            (Some(level), Some(text)) => {
                let level =
                    level.parse().map_err(|_| format!("level: {level:?} is not a non-negative integer"))?;
                let duration = duration::parse(text)
                    .map_err(|_| format!("duration: {text:?} is not a duration, for example 5mins"))?;
                Ok(Toggle::Set { level, duration })
            }
            (None, Some(_)) => Err("Expecting 'level=value' in query".to_owned()),
            (Some(_), None) => Err("Expecting 'duration=value' in query".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_parsed_leniently() {
        let query = Query::parse(Some("_ts=1&limit=5&limit=6&x&task_id=a%2Fb+c%&jsonp=cb.f"));
        let got = ["limit", "x", "task_id", "jsonp", "none"].map(|name| query.get(name));
        assert_eq!(got, [Some("6"), Some(""), Some("a/b c%"), Some("cb.f"), None]);
        assert_eq!(query.wrap(b"1".to_vec()), (b"cb.f(1);".to_vec(), "text/javascript"));
        let query = Query::parse(Some("jsonp=alert(1)//"));
        assert_eq!(query.wrap(b"1".to_vec()), (b"1".to_vec(), "application/json"));
        assert_eq!(Query::parse(None).get("limit"), None);
        let polled = |text: &str| Query::parse(Some(text)).only(&["limit"]);
        assert_eq!(polled("limit=1&_ts=1"), polled("_ts=2&limit=1"));
        assert_ne!(polled("limit=1"), polled("limit=2"));
    }

    #[test]
    fn negative_counts_are_no_limit_and_huge_ones_count_as_missing() {
        let check =
            |text: &str, expect| assert_eq!(Query::parse(Some(text)).count("limit"), expect, "{text}");
        check("limit=5", Some(5));
        check("limit=%2B5", Some(5));
        check("limit=-1", Some(usize::MAX));
        for text in ["", "limit=", "limit=2147483648", "limit=-", "limit=x", "limit=1.5"] {
            check(text, None);
        }
    }

    #[test]
    fn log_level_changes_need_level_and_duration() {
        let set = Toggle::Set { level: 2, duration: Duration::from_secs(300) };
        let table = [
            ("", Ok(Toggle::Show)),
            ("level=2&duration=5mins", Ok(set)),
            ("level=2", Err("Expecting 'duration=value' in query")),
            ("duration=5mins", Err("Expecting 'level=value' in query")),
            ("level=x&duration=5mins", Err("level: \"x\" is not a non-negative integer")),
            ("level=2&duration=5", Err("duration: \"5\" is not a duration, for example 5mins")),
        ];
        for (text, expect) in table {
            assert_eq!(Query::parse(Some(text)).toggle(), expect.map_err(str::to_owned), "{text}");
        }
    }
}
