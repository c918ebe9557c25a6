//! JSON mapping of `google.protobuf.Duration`. Mesos writes it as an object, not as a string.

use serde::de::MapAccess;

use super::{Message, kind, read};

/// Nanoseconds per second.
const SECOND: i64 = 1_000_000_000;

impl Message for prost_types::Duration {
    const ROOT: &'static str = "duration";
    /// `nanoseconds` is the form of `DurationInfo`. Responses contain the same durations in that form, and
    /// people copy them. All fields are added up, so that no field cancels another one.
    const FIELDS: &'static [&'static str] = &["seconds", "nanos", "nanoseconds"];
    const REQUIRED: u64 = 0;

    fn index(name: &str) -> Option<usize> {
        Self::FIELDS.iter().position(|field| *field == name)
    }

    fn read<'de, A: MapAccess<'de>>(&mut self, field: usize, map: &mut A) -> Result<bool, A::Error> {
        let mut seconds = 0_i64;
        let mut nanos = 0_i32;
        let mut nanoseconds = 0_i64;
        let set = match field {
            0 => read::required::<kind::Int<i64>, _, _>(map, &mut seconds),
            1 => read::required::<kind::Int<i32>, _, _>(map, &mut nanos),
            _ => read::required::<kind::Int<i64>, _, _>(map, &mut nanoseconds),
        }?;
        self.seconds = self.seconds.saturating_add(seconds).saturating_add(nanoseconds / SECOND);
        self.nanos = self.nanos.saturating_add(nanos).saturating_add((nanoseconds % SECOND) as i32);
        Ok(set)
    }
}
