//! The default seccomp profile: the one of Podman and Docker, from the package `containers-common`.
//!
//! The file contains rules for all architectures and capabilities. `runc` needs those of this machine and of
//! the container.

use std::{fs, io};

use serde::Deserialize;
use serde_json::{Value, json};

use super::bundle::CAPABILITIES;

/// Places of the profile, in the order of Podman.
const FILES: [&str; 2] = ["/etc/containers/seccomp.json", "/usr/share/containers/seccomp.json"];
/// This architecture as the profile names it.
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
/// The system calls that this architecture can make.
const ARCHITECTURES: &[&str] = if cfg!(target_arch = "aarch64") {
    &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
} else {
    &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]
};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Profile {
    default_action: String,
    default_errno_ret: Option<u32>,
    syscalls: Vec<Rule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Rule {
    names: Vec<String>,
    action: String,
    errno_ret: Option<u32>,
    args: Option<Vec<Value>>,
    #[serde(default)]
    includes: Condition,
    #[serde(default)]
    excludes: Condition,
}

/// Condition of a rule. An empty list means that it does not depend on this.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    arches: Vec<String>,
    caps: Vec<String>,
}

impl Rule {
    fn applies(&self) -> bool {
        let has = |capability: &String| CAPABILITIES.contains(&capability.as_str());
        let is_here = |list: &[String]| list.iter().any(|architecture| architecture == ARCHITECTURE);
        let includes_architecture = self.includes.arches.is_empty() || is_here(&self.includes.arches);
        let is_included = includes_architecture && self.includes.caps.iter().all(has);
        let is_excluded = is_here(&self.excludes.arches) || self.excludes.caps.iter().any(has);
        is_included && !is_excluded
    }
}

/// The profile in the format of `runc`. Blocking.
///
/// # Errors
/// Fails if the profile is not installed. A container must not start without it.
pub(super) fn profile() -> io::Result<Value> {
    let missing = || {
        let text =
            format!("there is no seccomp profile at {}; install containers-common", FILES.join(" or "));
        io::Error::new(io::ErrorKind::NotFound, text)
    };
    let file = FILES.iter().find_map(|file| fs::read(file).ok()).ok_or_else(missing)?;
    convert(&file)
}

fn convert(file: &[u8]) -> io::Result<Value> {
    let profile: Profile = serde_json::from_slice(file)?;
    let rule = |rule: &Rule| {
        let mut converted = json!({ "names": rule.names, "action": rule.action, "args": rule.args.clone().unwrap_or_default() });
        if let Some(errno) = rule.errno_ret {
            converted["errnoRet"] = json!(errno);
        }
        converted
    };
    let rules: Vec<Value> = profile.syscalls.iter().filter(|rule| rule.applies()).map(rule).collect();
    let mut converted =
        json!({ "defaultAction": profile.default_action, "architectures": ARCHITECTURES, "syscalls": rules });
    if let Some(errno) = profile.default_errno_ret {
        converted["defaultErrnoRet"] = json!(errno);
    }
    Ok(converted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_for_other_machines_and_capabilities_are_left_out() {
        let allow = |name: &str, more: Value| {
            let mut rule = json!({ "names": [name], "action": "SCMP_ACT_ALLOW", "args": null });
            for (key, value) in more.as_object().unwrap() {
                rule[key] = value.clone();
            }
            rule
        };
        let file = json!({ "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 38, "syscalls": [
            allow("read", json!({})),
            allow("here", json!({ "includes": { "arches": [ARCHITECTURE] } })),
            allow("elsewhere", json!({ "includes": { "arches": ["s390"] } })),
            allow("mount", json!({ "includes": { "caps": ["CAP_SYS_ADMIN"] } })),
            allow("chroot", json!({ "includes": { "caps": ["CAP_SYS_CHROOT"] } })),
            allow("denied", json!({ "excludes": { "caps": ["CAP_SYS_ADMIN"] }, "errnoRet": 1 })),
        ] });
        let converted = convert(file.to_string().as_bytes()).unwrap();
        let rules = converted["syscalls"].as_array().unwrap();
        let names: Vec<_> = rules.iter().map(|rule| rule["names"][0].as_str().unwrap()).collect();
        assert_eq!(names, ["read", "here", "chroot", "denied"]);
        assert_eq!((&converted["defaultErrnoRet"], &rules[3]["errnoRet"]), (&json!(38), &json!(1)));
    }
}
