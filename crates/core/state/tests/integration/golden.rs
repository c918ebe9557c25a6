//! Replays recorded logs and compares the resulting states with recorded digests. A change in how a command
//! works fails this test and requires a new feature level. `cargo run -p mesarch-state --example golden_log`
//! writes the files of the current level.

use bytes::{Buf, Bytes};
use mesarch_state::{Command, FEATURE_LEVEL_MAX, FEATURE_LEVEL_MIN, State, snapshot};
use mesarch_types::{CommandStamp, Millis, WallMillis};

/// Recorded files of one feature level.
struct Recording {
    level: u32,
    log: &'static [u8],
    /// Digests of the state after every hundred commands and at the end.
    digests: &'static str,
    /// Snapshot of the final state.
    snapshot: &'static [u8],
}

/// One recording for each supported level.
const RECORDINGS: [Recording; 2] = [
    Recording {
        level: 1,
        log: include_bytes!("../golden/level-1.log"),
        digests: include_str!("../golden/level-1.digests"),
        snapshot: include_bytes!("../golden/level-1.snapshot"),
    },
    Recording {
        level: 2,
        log: include_bytes!("../golden/level-2.log"),
        digests: include_str!("../golden/level-2.digests"),
        snapshot: include_bytes!("../golden/level-2.snapshot"),
    },
];

fn next_entry(log: &mut Bytes) -> (CommandStamp, Command) {
    let index = log.get_u64_le();
    let term = log.get_u64_le();
    let now = Millis(log.get_u64_le());
    let wall = WallMillis(log.get_u64_le());
    let position = log.get_u32_le();
    let length = log.get_u32_le() as usize;
    let command = Command::decode(&log.split_to(length)).expect("a command of a known level");
    (CommandStamp { index, position, term, now, wall }, command)
}

#[test]
fn every_supported_level_has_a_recording() {
    let levels = RECORDINGS.map(|recording| recording.level);
    assert!(levels.into_iter().eq(FEATURE_LEVEL_MIN..=FEATURE_LEVEL_MAX), "{levels:?}");
}

#[test]
fn a_recorded_log_leads_to_the_same_states() {
    for Recording { level, log, digests: expect, .. } in RECORDINGS {
        let mut log = Bytes::from_static(log);
        let mut state = State::new();
        let mut digests = Vec::new();
        for number in 1.. {
            if log.is_empty() {
                break;
            }
            let (at, command) = next_entry(&mut log);
            state.apply(at, command);
            if number % 100 == 0 || log.is_empty() {
                digests.push(format!("{number} {:032x}", state.digest()));
            }
        }
        assert_eq!(state.level(), level);
        assert_eq!(digests, expect.lines().collect::<Vec<_>>(), "level {level}");
    }
}

#[test]
fn a_recorded_snapshot_contains_the_final_state() {
    for Recording { level, mut snapshot, digests, .. } in RECORDINGS {
        let state = snapshot::decode(&mut snapshot).unwrap();
        let last = digests.lines().last().and_then(|line| line.split_once(' ')).map(|(_, digest)| digest);
        assert_eq!(Some(format!("{:032x}", state.digest()).as_str()), last, "level {level}");
    }
}
