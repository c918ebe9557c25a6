//! Tasks that have ended because they exceeded a limit. Frameworks learn this from the reason of the last
//! status update, from its message, and from its field `limitation`.

use std::{fmt, str::FromStr};

use mesarch_client::builders::scalar;
use mesarch_proto::mesos::v1::TaskResourceLimitation;
use mesarch_types::Reason;

/// A limit that a task has exceeded, in megabytes.
///
/// Its text is the message of the status update, as in Mesos. [`FromStr`] parses the text, because the agent
/// stores only that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it all")]
pub enum Limitation {
    Memory { limit: u64, used: u64 },
    Disk { limit: u64, used: u64 },
}

/// The text does not name a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoLimitation;

impl Limitation {
    /// The reason for the status update.
    pub fn reason(self) -> Reason {
        match self {
            Self::Memory { .. } => Reason::ContainerLimitationMemory,
            Self::Disk { .. } => Reason::ContainerLimitationDisk,
        }
    }

    /// The resource of which the task has used too much, with its limit.
    pub fn resource(self) -> TaskResourceLimitation {
        let (name, limit) = match self {
            Self::Memory { limit, .. } => ("mem", limit),
            Self::Disk { limit, .. } => ("disk", limit),
        };
        TaskResourceLimitation { resources: vec![scalar(name, limit as f64)] }
    }
}

impl fmt::Display for Limitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory { limit, used } => {
                write!(f, "Memory limit exceeded: Requested: {limit}MB Maximum Used: {used}MB")
            }
            Self::Disk { limit, used } => write!(f, "Disk usage ({used}MB) exceeds quota ({limit}MB)"),
        }
    }
}

impl FromStr for Limitation {
    type Err = NoLimitation;

    fn from_str(text: &str) -> Result<Self, NoLimitation> {
        let number = |before: &str| {
            let (_, rest) = text.split_once(before)?;
            let (megabytes, _) = rest.split_once("MB")?;
            megabytes.parse().ok()
        };
        let memory = || Some(Self::Memory { limit: number("Requested: ")?, used: number("Maximum Used: ")? });
        let disk = || Some(Self::Disk { limit: number("exceeds quota (")?, used: number("Disk usage (")? });
        memory().or_else(disk).ok_or(NoLimitation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limitations_are_parsed_from_their_text() {
        for limitation in
            [Limitation::Memory { limit: 32, used: 33 }, Limitation::Disk { limit: 1, used: 20 }]
        {
            assert_eq!(limitation.to_string().parse(), Ok(limitation));
        }
        assert_eq!("Executor terminated".parse::<Limitation>(), Err(NoLimitation));
    }
}
