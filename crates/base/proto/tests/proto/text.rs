//! Texts and numbers as JSON.

use mesarch_proto::json::text::{ascii, thousandths, utf8};
use proptest::prelude::*;

fn written(write: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut out = Vec::new();
    write(&mut out);
    String::from_utf8(out).expect("UTF-8")
}

#[test]
fn json_strings_are_quoted_and_escaped() {
    for (text, expect) in
        [("", r#""""#), ("a b~\u{7f}", "\"a b~\u{7f}\""), ("a\"b\\c/\n\u{1}", r#""a\"b\\c/\n\u0001""#)]
    {
        assert_eq!(written(|out| ascii(out, text)), expect);
        assert_eq!(written(|out| utf8(out, text)), expect);
    }
    assert_eq!(written(|out| ascii(out, "ä😀")), r#""\u00e4\ud83d\ude00""#);
    assert_eq!(written(|out| utf8(out, "ä😀\n")), "\"ä😀\\n\"");
}

#[test]
fn thousandths_are_written_as_decimal_numbers() {
    for (amount, expect) in
        [(0, "0.0"), (1, "0.001"), (10, "0.01"), (100, "0.1"), (1500, "1.5"), (-250, "-0.25")]
    {
        assert_eq!(written(|out| thousandths(out, amount)), expect);
    }
}

proptest! {
    #[test]
    fn strings_and_numbers_equal_those_of_serde_json(text in any::<String>(), amount in any::<i64>(), shift in 0..60) {
        let amount = amount >> shift;
        prop_assert_eq!(written(|out| utf8(out, &text)), serde_json::to_string(&text).expect("JSON"));
        let expect = serde_json::to_string(&(amount as f64 / 1000.0)).expect("JSON");
        prop_assert_eq!(written(|out| thousandths(out, amount)), expect);
    }
}
