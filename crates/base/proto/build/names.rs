//! Converts proto names to Rust names. The rules must be the same as in prost, otherwise the generated code
//! does not compile.

use heck::{ToSnakeCase, ToUpperCamelCase};

/// Rust keywords, which need the prefix `r#` as names of fields or modules.
const KEYWORDS: &str = " abstract as async await become box break const continue do dyn else enum extern false final fn \
    for gen if impl in let loop macro match mod move mut override priv pub ref return static struct trait true try type \
    typeof unsafe unsized use virtual where while yield ";

/// Returns the name of a field or module.
pub(crate) fn field(proto: &str) -> String {
    let snake = proto.to_snake_case();
    if KEYWORDS.contains(&format!(" {snake} ")) { format!("r#{snake}") } else { snake }
}

/// Returns the name of a message, enum or oneof variant.
pub(crate) fn camel(proto: &str) -> String {
    proto.to_upper_camel_case()
}

/// Returns the name of a root message in errors, for example `agent_id` for `AgentID`.
pub(crate) fn root(proto: &str) -> String {
    proto.to_snake_case()
}

/// Returns the Rust path of the type with this full proto name. Packages and enclosing messages are modules.
pub(crate) fn type_path(full: &str) -> String {
    let (outer, name) = full.rsplit_once('.').unwrap_or(("", full));
    format!("{}::{}", module_path(outer), camel(name))
}

/// Returns the Rust path of the module with the types that are nested in this package or message.
pub(crate) fn module_path(full: &str) -> String {
    full.split('.').fold(String::from("crate"), |path, part| format!("{path}::{}", field(part)))
}
