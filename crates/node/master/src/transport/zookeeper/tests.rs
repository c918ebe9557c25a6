//! Tests of the protocol. Packets are written field by field, without the codec.

use std::sync::Arc;

use super::protocol::{Outcome, Session, SessionError, Tree};

const EXISTS: i32 = 3;
const GET_DATA: i32 = 4;
const GET_CHILDREN: i32 = 8;
const GET_CHILDREN_2: i32 = 12;
const DELETED: i32 = 2;
const CHILDREN_CHANGED: i32 = 4;
const DIRECTORY: &str = "/site/mesos";
const LEADER: &str = "/site/mesos/json.info_0000000005";
const XID: i32 = 77;

fn int(number: i32) -> Vec<u8> {
    number.to_be_bytes().into()
}

fn long(number: i64) -> Vec<u8> {
    number.to_be_bytes().into()
}

fn text(text: &str) -> Vec<u8> {
    [int(text.len() as i32), text.into()].concat()
}

fn list(items: &[&str]) -> Vec<u8> {
    int(items.len() as i32).into_iter().chain(items.iter().flat_map(|item| text(item))).collect()
}

fn tree(term: u64) -> Arc<Tree> {
    Arc::new(Tree::new(DIRECTORY, term, b"{}".into()))
}

fn connect(zxid: i64, session: i64) -> Vec<u8> {
    [int(0), long(zxid), int(10_000), long(session), int(16), vec![9; 16]].concat()
}

fn session(term: u64) -> Session {
    Session::open(&connect(0, 0), tree(term), 1).unwrap().0
}

fn read(opcode: i32, path: &str, watch: bool) -> Vec<u8> {
    [int(XID), int(opcode), text(path), vec![watch.into()]].concat()
}

fn set_watches(zxid: i64, data: &[&str], children: &[&str]) -> Vec<u8> {
    [int(XID), int(101), long(zxid), list(data), int(-1), list(children)].concat()
}

fn header(zxid: i64, status: i32) -> Vec<u8> {
    [int(XID), long(zxid), int(status)].concat()
}

fn event(kind: i32, path: &str) -> Vec<u8> {
    [int(-1), long(-1), int(0), int(kind), int(3), text(path)].concat()
}

fn send(session: &mut Session, request: &[u8]) -> Vec<Vec<u8>> {
    let mut output = Vec::new();
    session.handle(request, &mut output).unwrap();
    output
}

fn advance(session: &mut Session, term: u64) -> Vec<Vec<u8>> {
    let mut output = Vec::new();
    session.advance(tree(term), &mut output);
    output
}

#[test]
fn a_session_keeps_its_id_and_gets_the_read_only_flag_only_if_it_sent_one() {
    for (old_id, new_id, id, flag) in [(0, 7, 7, vec![]), (0, 0, 1, vec![]), (-3, 7, -3, vec![1])] {
        let request = [connect(5, old_id), flag.clone()].concat();
        let (_, reply) = Session::open(&request, tree(5), new_id).unwrap();
        assert_eq!(reply, [int(0), int(3000), long(id), int(16), vec![0; 16 + flag.len()]].concat());
    }
}

#[test]
fn a_client_that_has_seen_a_later_term_is_refused() {
    let error = Session::open(&connect(6, 1), tree(5), 1).unwrap_err();
    assert_eq!(error, SessionError::ClientAhead { seen: 6, known: 5 });
}

#[test]
fn reads_return_the_directory_its_ancestors_and_the_leader() {
    let stat = |created, version, length, children| {
        let changes = [long(created), long(created), long(0), long(0), int(0), int(version), int(0)];
        [changes.concat(), long(0), int(length), int(children), long(5)].concat()
    };
    let children = list(&["json.info_0000000005"]);
    for (opcode, path, body) in [
        (GET_CHILDREN, "/", list(&["site"])),
        (GET_CHILDREN, "/site", list(&["mesos"])),
        (GET_CHILDREN, DIRECTORY, children.clone()),
        (GET_CHILDREN, LEADER, list(&[])),
        (GET_CHILDREN_2, DIRECTORY, [children, stat(0, 5, 0, 1)].concat()),
        (EXISTS, DIRECTORY, stat(0, 5, 0, 1)),
        (GET_DATA, LEADER, [text("{}"), stat(5, 0, 2, 0)].concat()),
    ] {
        assert_eq!(
            send(&mut session(5), &read(opcode, path, false)),
            [[header(5, 0), body].concat()],
            "{path}"
        );
    }
    for path in ["", "/si", "/site/", "/site/mesos/foo", "/site/mesos/json.info_0000000004"] {
        assert_eq!(send(&mut session(5), &read(EXISTS, path, true)), [header(5, -101)], "{path}");
    }
}

#[test]
fn the_number_of_the_leader_fits_31_bits_and_changes_with_a_restore() {
    let number = |term| {
        let reply = send(&mut session(term), &read(GET_CHILDREN, DIRECTORY, false)).concat();
        str::from_utf8(&reply[reply.len() - 10..]).unwrap().parse::<i32>().unwrap()
    };
    assert!((1..10).all(|restores| number(5 + (restores << 32)) != number(5)));
}

#[test]
fn watches_fire_once_and_only_for_a_new_term() {
    let mut session = session(5);
    send(&mut session, &read(GET_CHILDREN, DIRECTORY, true));
    send(&mut session, &read(GET_DATA, LEADER, true));
    assert!(advance(&mut session, 5).is_empty());
    assert_eq!(advance(&mut session, 6), [event(DELETED, LEADER), event(CHILDREN_CHANGED, DIRECTORY)]);
    assert!(advance(&mut session, 7).is_empty());
}

#[test]
fn other_reads_cause_no_event() {
    let mut session = session(5);
    for (opcode, path, watch) in [
        (GET_CHILDREN, DIRECTORY, false),
        (GET_DATA, LEADER, false),
        (EXISTS, DIRECTORY, true),
        (GET_CHILDREN, "/site", true),
    ] {
        send(&mut session, &read(opcode, path, watch));
    }
    send(&mut session, &set_watches(5, &[DIRECTORY], &["/site"]));
    assert!(advance(&mut session, 6).is_empty());
}

#[test]
fn restored_watches_fire_at_once_only_if_the_client_has_missed_a_term() {
    let request = set_watches(5, &[DIRECTORY, LEADER], &[DIRECTORY]);
    let events = [event(DELETED, LEADER), event(CHILDREN_CHANGED, DIRECTORY)];
    let mut same_term = session(5);
    let mut later_term = session(6);
    assert_eq!(send(&mut same_term, &request), [header(5, 0)]);
    assert_eq!(advance(&mut same_term, 6), events);
    assert_eq!(send(&mut later_term, &request), [&events[..], &[header(6, 0)]].concat());
    assert!(advance(&mut later_term, 7).is_empty());
}

#[test]
fn requests_without_a_node_get_their_status() {
    for (opcode, reply, outcome) in [
        (11, header(5, 0), Outcome::Answered),
        (100, header(5, 0), Outcome::Answered),
        (9, [header(5, 0), text("/")].concat(), Outcome::Answered),
        (106, header(5, -6), Outcome::Answered),
        (1, header(5, -102), Outcome::WriteRefused),
        (-11, header(5, 0), Outcome::Closed),
    ] {
        let mut output = Vec::new();
        assert_eq!(session(5).handle(&[int(XID), int(opcode), text("/")].concat(), &mut output), Ok(outcome));
        assert_eq!(output, [reply], "{opcode}");
    }
}

#[test]
fn incomplete_and_invalid_packets_are_malformed() {
    let open = |packet: &[u8]| Session::open(packet, tree(5), 1).err();
    let handle = |packet: &[u8]| session(5).handle(packet, &mut Vec::new()).err();
    let connect = connect(0, 0);
    let malformed = Some(SessionError::Malformed);
    assert!((0..connect.len()).all(|length| open(&connect[..length]) == malformed));
    assert_eq!(open(&[&int(1), &connect[4..]].concat()), malformed);
    for request in [read(GET_DATA, LEADER, true), set_watches(5, &[LEADER], &[DIRECTORY])] {
        assert!((0..request.len()).all(|length| handle(&request[..length]) == malformed));
    }
    for count in [-2, i32::MAX] {
        assert_eq!(handle(&[int(XID), int(101), long(5), int(count), int(0), int(0)].concat()), malformed);
    }
}
