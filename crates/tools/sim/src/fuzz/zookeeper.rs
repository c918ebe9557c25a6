//! Checks the master's ZooKeeper protocol with the packets of one connection.
//!
//! Semicolons separate the packets, and each word is a field:
//!
//! | word | field |
//! |---|---|
//! | `7`, `7L` | a number with 32 bits, or with 64 bits |
//! | `/path` | a string with its length |
//! | `yes`, `no` | a flag |
//! | others | one byte for each character |
//!
//! `ELECTION` in place of a packet begins a new term.

#[path = "../../../../node/master/src/transport/zookeeper/protocol/mod.rs"]
mod protocol;

use std::sync::Arc;

use protocol::{Outcome, Session, SessionError, Tree};

pub(crate) const PIECES: [&str; 16] = [
    ";",
    " ",
    ";ELECTION;",
    " 0 ",
    " -1 ",
    " -2 ",
    " 2147483647 ",
    " 101 ",
    " 5L ",
    " yes ",
    " / ",
    " /mesos ",
    " /mesos/json.info_0000000005 ",
    "/",
    "\u{0}",
    "\u{ff}",
];

fn field(word: &str) -> Vec<u8> {
    if let Ok(number) = word.parse::<i32>() {
        return number.to_be_bytes().into();
    }
    if let Some(Ok(number)) = word.strip_suffix('L').map(str::parse::<i64>) {
        return number.to_be_bytes().into();
    }
    match word {
        "yes" => vec![1],
        "no" => vec![0],
        _ if word.starts_with('/') => [&(word.len() as i32).to_be_bytes(), word.as_bytes()].concat(),
        _ => word.chars().map(|character| character as u8).collect(),
    }
}

fn packet(text: &str) -> Vec<u8> {
    text.split_ascii_whitespace().flat_map(field).collect()
}

pub(crate) fn play(text: &str) {
    let mut trees = (5..).map(|term| Arc::new(Tree::new("/mesos", term, b"{}".into())));
    let mut next_tree = || trees.next().expect("the range has no end");
    let mut steps = text.split(';');
    let connect = packet(steps.next().unwrap_or_default());
    let Ok((mut session, _)) = Session::open(&connect, next_tree(), 1) else { return };
    for step in steps {
        let request = packet(step);
        let mut output = Vec::new();
        if step.trim() == "ELECTION" {
            session.advance(next_tree(), &mut output);
        } else {
            match session.handle(&request, &mut output) {
                Ok(Outcome::Answered | Outcome::WriteRefused) => {}
                Ok(Outcome::Closed) | Err(SessionError::Malformed) => return,
                Err(error) => panic!("{error}"),
            }
            assert!(output.concat().len() <= 200 + 4 * request.len(), "a request causes too much output");
            assert_eq!(output.pop().expect("each request has a reply")[..4], request[..4]);
        }
        for event in output {
            assert!(event.starts_with(&packet("-1 -1L 0")), "a packet is neither the reply nor an event");
            assert_ne!(event, packet("-1 -1L 0 2 3 /mesos"), "this event aborts the native driver");
        }
    }
}
