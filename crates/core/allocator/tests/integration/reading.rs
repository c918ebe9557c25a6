//! Checks that must hold for any scenario text, shared by the tests and `cargo xtask fuzz`.
#![allow(unreachable_pub, reason = "a test crate and a program share it")]

use mesarch_allocator::scenario;

/// Fragments for random texts, which make nearly valid scenarios likely.
pub const PIECES: [&str; 30] = [
    "{",
    "}",
    "[",
    "]",
    ":",
    ",",
    "\"",
    "null",
    "true",
    "0",
    "-1",
    "1e999",
    "0.5",
    "\"name\"",
    "\"steps\"",
    "\"add_agent\"",
    "\"id\"",
    "\"resources\"",
    "\"cpus:1\"",
    "\"settle\"",
    "\"advance_ms\"",
    "\"expect\"",
    "\"expect_error\"",
    "\"step\"",
    "\"roles\"",
    "\\u0000",
    "\n",
    "ü",
    "18446744073709551615",
    "\"options\"",
];

/// Reads a text, and runs it if it is a valid scenario that does not request a very large number of agents.
pub fn read_and_play(text: &str) {
    match scenario::read(text) {
        Ok(scenario) if !text.contains("\"count\"") => {
            let verdict =
                scenario::play(&scenario, None, &mut |report| assert!(report.to_string().starts_with('{')));
            assert_eq!(verdict.passed(), verdict.to_string().starts_with("PASS "));
            serde_json::to_string(&verdict).expect("JSON");
        }
        Ok(_) => {}
        Err(error) => assert!(error.to_string().contains(" at line "), "{error}"),
    }
}
