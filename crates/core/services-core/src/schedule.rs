//! Cron expressions in a time zone. As in Vixie cron, a fixed time in a skipped hour is due after the gap,
//! and one in a repeated hour is due once.

use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule, Seconds, Year},
};
use jiff::{Timestamp, ZonedDateTime, civil, tz::TimeZone};
use mesarch_state::model::stack::ServiceSpec;
use mesarch_types::WallMillis;

/// Maximum length of a cron expression, in bytes.
const EXPRESSION_BYTES_MAX: usize = 256;

pub(crate) struct Schedule {
    cron: Cron,
    zone: TimeZone,
}

/// Returns the first scheduled time of a job after `after`, also as a text in the job's time zone. `None`
/// without a schedule.
pub fn next_run(spec: &ServiceSpec, after: WallMillis) -> Option<(WallMillis, String)> {
    let schedule = Schedule::of(spec)?;
    schedule.next_after(after).map(|time| (time, schedule.format(time)))
}

impl Schedule {
    pub(crate) fn of(spec: &ServiceSpec) -> Option<Self> {
        let (expression, zone) = spec.schedule()?;
        Self::parse(expression, zone).ok()
    }

    /// The error begins with the name of the field.
    pub(crate) fn parse(expression: &str, zone: &str) -> Result<Self, String> {
        let zone = TimeZone::get(zone).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
            format!("x-mesarch.time_zone: {zone:.64} is no IANA time zone such as Europe/Berlin")
        })?;
        if expression.len() > EXPRESSION_BYTES_MAX || !expression.is_ascii() {
            return Err(format!(
                "x-mesarch.schedule: must have at most {EXPRESSION_BYTES_MAX} ASCII characters"
            ));
        }

        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
        let cron = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(expression).map_err(|error| {
            format!("x-mesarch.schedule: expected five cron fields such as \"30 2 * * *\", or @daily ({error})")
        })?;
        Ok(Self { cron, zone })
    }

    /// Returns true if a time is due in four years with a leap day. A search that finds nothing goes on until
    /// croner's last year, and would take seconds from today. The years to check are therefore shortly
    /// before that one.
    pub(crate) fn recurs(&self) -> bool {
        let end = croner::YEAR_UPPER_LIMIT as i16;
        let Ok(start) = civil::date(end - 4, 1, 1).to_zoned_datetime(self.zone.clone()) else { return false };
        self.cron.find_next_occurrence(&start, true).is_ok_and(|next| next.year() < end)
    }

    pub(crate) fn next_after(&self, time: WallMillis) -> Option<WallMillis> {
        wall(&self.cron.find_next_occurrence(&self.local(time)?, false).ok()?)
    }

    /// The newest scheduled time that is not after `time`.
    pub(crate) fn last_until(&self, time: WallMillis) -> Option<WallMillis> {
        wall(&self.cron.find_previous_occurrence(&self.local(time)?, true).ok()?)
            .filter(|found| *found <= time)
    }

    pub(crate) fn format(&self, time: WallMillis) -> String {
        self.local(time).map(|local| local.strftime("%Y-%m-%d %H:%M %Z").to_string()).unwrap_or_default()
    }

    fn local(&self, time: WallMillis) -> Option<ZonedDateTime> {
        let timestamp = Timestamp::from_second(i64::try_from(time.0 / 1000).ok()?).ok()?;
        Some(timestamp.to_zoned_datetime(self.zone.clone()))
    }
}

fn wall(time: &ZonedDateTime) -> Option<WallMillis> {
    u64::try_from(time.timestamp().as_millisecond()).ok().map(WallMillis)
}
