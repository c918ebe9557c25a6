//! Checks the decoders for the messages of native drivers.
//!
//! The first line is the sender, and the second one the name of the message. The rest is its body, with one
//! field per word:
//!
//! | word | field |
//! |---|---|
//! | `2=7` | a number |
//! | `1:text` | bytes |
//! | `3{` … `}` | a message |
//! | others | one byte for each character |

use mesarch_libprocess::{
    Message, Pid, executor,
    scheduler::{DriverMessage, decode, plain_credential},
};
use prost::encoding::{WireType, encode_key, encode_varint};

pub(crate) const PIECES: [&str; 14] = [
    " ",
    " 1{ ",
    " 2{ ",
    " 3{ ",
    " } ",
    " 1:x ",
    " 2=1 ",
    " 2=4294967295 ",
    " 3:",
    "\n",
    "@",
    "/",
    "\u{0}",
    "\u{ff}",
];

fn bytes(text: &str) -> Vec<u8> {
    text.chars().map(|character| character as u8).collect()
}

/// Returns the number of the field, and the text after `separator`.
fn field(word: &str, separator: char) -> Option<(u32, &str)> {
    let (number, rest) = word.split_once(separator)?;
    Some((number.parse::<u16>().ok().filter(|number| *number > 0)?.into(), rest))
}

fn put(number: u32, content: &[u8], out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(content.len() as u64, out);
    out.extend(content);
}

fn body(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let mut outer = Vec::new();
    for word in text.split_ascii_whitespace() {
        if let Some((number, "")) = field(word, '{') {
            outer.push((number, std::mem::take(&mut out)));
        } else if let Some((number, parent)) = outer.pop_if(|_| word == "}") {
            let inner = std::mem::replace(&mut out, parent);
            put(number, &inner, &mut out);
        } else if let Some((number, text)) = field(word, ':') {
            put(number, &bytes(text), &mut out);
        } else if let Some((number, Ok(value))) =
            field(word, '=').map(|(number, text)| (number, text.parse()))
        {
            encode_key(number, WireType::Varint, &mut out);
            encode_varint(value, &mut out);
        } else {
            out.extend(bytes(word));
        }
    }
    out
}

/// Returns true if the text has a valid sender and a valid message.
fn is_valid(text: &str) -> bool {
    let mut parts = text.splitn(3, '\n');
    let [sender, name, fields] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let sender = sender.parse::<Pid>().inspect(|pid| {
        let answer = Message { name: "name", body: Vec::new() }.to_request(pid, pid.id());
        let head = String::from_utf8(answer).expect("a head is text");
        assert!(head.lines().count() == 7 && head.split(' ').nth(2) == Some("HTTP/1.1\r\nHost:"), "{head}");
    });
    let is_known = match decode(name, &body(fields)) {
        Ok(Some(DriverMessage::Call { call, .. })) => {
            mesarch_mesos_api::scheduler::validate(&call, None).is_ok()
        }
        Ok(Some(DriverMessage::StartAuthentication(start))) => {
            plain_credential(start.data()).is_some() || start.data.is_none()
        }
        Ok(Some(DriverMessage::Authenticate(scheduler))) => scheduler.parse::<Pid>().is_ok(),
        Ok(Some(DriverMessage::Deactivate)) => true,
        Ok(None) | Err(_) => false,
    };
    let of_executor = executor::decode(name, &body(fields)).ok().flatten();
    sender.is_ok()
        && (is_known || of_executor.is_some_and(|call| mesarch_mesos_api::executor::validate(&call).is_ok()))
}

pub(crate) fn read(text: &str) {
    is_valid(text);
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_corpus_has_valid_messages() {
        let target = crate::TARGETS.iter().find(|target| target.home.ends_with("libprocess-corpus")).unwrap();
        for text in &target.corpus() {
            assert!(super::is_valid(text), "{text}");
        }
    }
}
