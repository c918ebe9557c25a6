//! Each refused JWT differs from the valid one in one respect.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use mesarch_types::{Millis, WallMillis, issuer::Issuer};
use ring::hmac;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

use crate::{Jwt, Keys, Refusal, jwt::JWT_BYTES_MAX};

const NOW_SECONDS: u64 = 1_000_000;

pub(crate) fn issuer() -> Issuer {
    Issuer {
        url: "https://login.example.org".into(),
        audience: "mesarch".into(),
        client: None,
        ca: None,
        token_lifetime: Millis(1000),
        rules: Default::default(),
    }
}

fn key_pair(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

pub(crate) fn public_key(seed: u8) -> Value {
    let x = BASE64_URL_SAFE_NO_PAD.encode(key_pair(seed).public_key());
    json!({"kty": "OKP", "crv": "Ed25519", "kid": "one", "x": x})
}

pub(crate) fn claims_with(name: &str, value: Value) -> Value {
    let mut claims = json!({"iss": issuer().url, "aud": "mesarch", "sub": "ann", "exp": NOW_SECONDS + 300});
    claims[name] = value;
    claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    claims
}

fn valid_claims() -> Value {
    claims_with("sub", json!("ann"))
}

fn message(algorithm: &str, claims: &Value) -> String {
    let encode = |json: &Value| BASE64_URL_SAFE_NO_PAD.encode(json.to_string());
    format!("{}.{}", encode(&json!({"alg": algorithm, "kid": "one"})), encode(claims))
}

pub(crate) fn signed(seed: u8, claims: &Value) -> String {
    let message = message("EdDSA", claims);
    format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(key_pair(seed).sign(message.as_bytes())))
}

fn check_with_keys(text: &str, keys: Vec<Value>) -> Result<(), Refusal> {
    Jwt::parse(text)?.verify(&issuer(), &Keys::new(keys), WallMillis(NOW_SECONDS * 1000)).map(drop)
}

fn check(text: &str) -> Result<(), Refusal> {
    check_with_keys(text, vec![json!({"kty": "unknown"}), public_key(1)])
}

fn check_claim(name: &str, value: Value) -> Result<(), Refusal> {
    check(&signed(1, &claims_with(name, value)))
}

#[test]
fn a_valid_jwt_is_accepted() {
    assert_eq!(check(&signed(1, &valid_claims())), Ok(()));
    assert_eq!(check_claim("aud", json!(["other", "mesarch"])), Ok(()));
}

#[test]
fn another_issuer_is_refused() {
    assert_eq!(check_claim("iss", json!("https://login.example.org/")), Err(Refusal::Issuer));
    assert_eq!(check_claim("iss", Value::Null), Err(Refusal::Issuer));
}

#[test]
fn another_audience_is_refused() {
    for audience in [json!("other"), json!(["other"]), json!([]), Value::Null] {
        assert_eq!(check_claim("aud", audience), Err(Refusal::Audience));
    }
}

#[test]
fn another_key_is_refused() {
    assert_eq!(check(&signed(2, &valid_claims())), Err(Refusal::Signature));
}

/// PyJWT has signed the samples.
#[test]
fn each_algorithm_accepts_only_the_signature_of_its_message() {
    let samples: Value = serde_json::from_str(include_str!("samples.json")).unwrap();
    let keys = samples["keys"].as_array().unwrap();
    let other_claims = BASE64_URL_SAFE_NO_PAD.encode(claims_with("sub", json!("bob")).to_string());

    for (algorithm, token) in samples["tokens"].as_object().unwrap() {
        let token = token.as_str().unwrap();
        assert_eq!(check_with_keys(token, keys.clone()), Ok(()), "{algorithm}");

        let forged = token.replace(token.split('.').nth(1).unwrap(), &other_claims);
        assert_eq!(check_with_keys(&forged, keys.clone()), Err(Refusal::Signature), "{algorithm}");
    }
}

#[test]
fn a_public_key_that_is_published_as_a_shared_secret_is_not_used() {
    let key = json!({"kty": "oct", "kid": "one", "k": public_key(1)["x"]});
    assert_eq!(check_with_keys(&signed(1, &valid_claims()), vec![key]), Err(Refusal::Signature));
}

#[test]
fn a_key_with_another_id_or_purpose_is_not_used() {
    for (member, value) in [("kid", "two"), ("use", "enc"), ("alg", "ES512")] {
        let mut key = public_key(1);
        key[member] = json!(value);
        assert_eq!(check_with_keys(&signed(1, &valid_claims()), vec![key]), Err(Refusal::Signature));
    }
}

#[test]
fn the_algorithm_none_is_refused() {
    assert_eq!(check(&format!("{}.", message("none", &valid_claims()))), Err(Refusal::Algorithm));
}

#[test]
fn a_published_shared_secret_is_refused() {
    let message = message("HS256", &valid_claims());
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"key"), message.as_bytes());
    let text = format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(tag));
    let key = json!({"kty": "oct", "k": BASE64_URL_SAFE_NO_PAD.encode("key")});
    assert_eq!(check_with_keys(&text, vec![key]), Err(Refusal::Algorithm));
}

#[test]
fn an_expired_jwt_is_refused() {
    assert_eq!(check_claim("exp", json!(NOW_SECONDS - 59)), Ok(()));
    for expiry in [json!(NOW_SECONDS - 60), json!("never"), Value::Null] {
        assert_eq!(check_claim("exp", expiry), Err(Refusal::Expired));
    }
}

#[test]
fn an_early_jwt_is_refused() {
    assert_eq!(check_claim("nbf", json!(NOW_SECONDS + 60)), Ok(()));
    for beginning in [json!(NOW_SECONDS + 61), json!("soon")] {
        assert_eq!(check_claim("nbf", beginning), Err(Refusal::Early));
    }
}

#[test]
fn a_jwt_without_a_plain_subject_is_refused() {
    for subject in [Value::Null, json!(""), json!("a\nb"), json!("a".repeat(256))] {
        assert_eq!(check_claim("sub", subject), Err(Refusal::Subject));
    }
}

#[test]
fn other_and_long_texts_are_refused() {
    assert_eq!(check("mesarch.a.b"), Err(Refusal::Malformed));
    assert_eq!(check_claim("padding", json!("a".repeat(JWT_BYTES_MAX))), Err(Refusal::Malformed));
}
