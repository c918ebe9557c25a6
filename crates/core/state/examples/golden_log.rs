//! Writes the golden log of the current feature level to `tests/golden`, with its digests and the snapshot of
//! the final state.
//!
//! Run this only for a feature level that no release has yet, and never to fix a failing test: the log of a
//! released level must not change.

#![expect(clippy::disallowed_methods, reason = "this tool writes files; the crate does not")]

#[path = "../tests/integration/support/mod.rs"]
mod support;

use std::{fs, io, path::Path};

use mesarch_state::{Command, FEATURE_LEVEL_MAX, State, snapshot};
use mesarch_types::CommandStamp;
use support::Driver;

const COMMANDS: usize = 2000;

fn main() -> io::Result<()> {
    let mut driver = Driver::new(false);
    let mut state = State::new();
    let mut log = Vec::new();
    let mut digests = String::new();
    let cluster = driver.state.cluster().expect("begun");
    let begin = mesarch_state::command::BeginTerm {
        cluster,
        incarnation: 1,
        level: FEATURE_LEVEL_MAX,
        policy: None,
        election: None,
    };
    let mut entries = vec![(driver.at, Command::BeginTerm(begin))];
    let mut seed = 0x9e37_79b9_7f4a_7c15_u64;
    while entries.len() < COMMANDS {
        driver.has_stacks = entries.len() >= COMMANDS / 2;
        let command = driver.next(draw(&mut seed));
        entries.push((driver.at, command.clone()));
        driver.apply(command);
    }
    for (number, (at, command)) in (1..).zip(&entries) {
        push(&mut log, *at, command);
        state.apply(*at, command.clone());
        if number % 100 == 0 || number == entries.len() {
            digests += &format!("{number} {:032x}\n", state.digest());
        }
    }
    assert_eq!(state.digest(), driver.state.digest());
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join(format!("level-{FEATURE_LEVEL_MAX}.log")), log)?;
    let mut image = Vec::new();
    snapshot::encode(&state, &mut image)?;
    fs::write(folder.join(format!("level-{FEATURE_LEVEL_MAX}.snapshot")), image)?;
    fs::write(folder.join(format!("level-{FEATURE_LEVEL_MAX}.digests")), digests)
}

/// Returns the next choice of a deterministic sequence (splitmix64).
fn draw(seed: &mut u64) -> [u8; 4] {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut bits = *seed;
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    let bytes = (bits ^ (bits >> 31)).to_le_bytes();
    [bytes[0], bytes[1], bytes[2], bytes[3]]
}

fn push(log: &mut Vec<u8>, at: CommandStamp, command: &Command) {
    let command = command.encode();
    for number in [at.index, at.term, at.now.0, at.wall.0] {
        log.extend_from_slice(&number.to_le_bytes());
    }
    log.extend_from_slice(&at.position.to_le_bytes());
    log.extend_from_slice(&(command.len() as u32).to_le_bytes());
    log.extend_from_slice(&command);
}
