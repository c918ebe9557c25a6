//! Decides with which variables a unit starts. This module does no I/O.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use mesarch_client::local_master::KEYS_DEFAULT;
use mesarch_security::{Fingerprint, JoinToken, MachineRole};
use mesarch_types::FaultDomain;
use toml::{Table, Value};

/// The state of this machine before the command.
pub(super) struct Machine {
    pub(super) role: MachineRole,
    pub(super) host_name: String,
    /// The settings of this host and role in `mesarch.toml`.
    pub(super) table: Table,
    /// The content of `master.env` or `agent.env`.
    pub(super) environment: String,
    /// The CA of the cluster that has admitted this machine.
    pub(super) ca: Option<Fingerprint>,
}

impl Machine {
    /// Returns the value that the unit gives a flag.
    pub(super) fn setting(&self, flag: &str) -> Option<String> {
        let name = flag.replace('-', "_");
        if let Some(value) = self.variable(&format!("MESARCH_{}_{name}", self.role).to_uppercase()) {
            return Some(value.to_owned());
        }

        match self.table.get(flag).or_else(|| self.table.get(&name))? {
            Value::String(text) => Some(text.clone()),
            Value::Boolean(is_on) => Some(is_on.to_string()),
            _ => None,
        }
    }

    fn variable(&self, name: &str) -> Option<&str> {
        let mut lines = self.environment.lines().rev();
        let value = lines.find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='))?;
        let value = value.trim_matches(['"', '\'']);
        if value.is_empty() { None } else { Some(value) }
    }

    pub(super) fn is_on(&self, flag: &str) -> bool {
        self.setting(flag).is_some_and(|value| value == "true")
    }

    /// The folder with the key and the certificates.
    pub(super) fn keys(&self) -> PathBuf {
        let (flag, folder) = match self.role {
            MachineRole::Master => ("data-dir", mesarch_storage::SECURITY_FOLDER),
            MachineRole::Agent => ("work-dir", mesarch_agent::SECURITY_FOLDER),
        };
        let dir = self.setting(flag).unwrap_or_else(|| format!("/var/lib/mesarch/{}", self.role));
        PathBuf::from(dir).join(folder)
    }
}

/// The input of the user.
pub(super) struct Request {
    /// `None` creates a cluster.
    pub(super) token: Option<JoinToken>,
    pub(super) listen: Option<SocketAddr>,
    pub(super) domain: Option<FaultDomain>,
}

/// Reason why the command changes nothing.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("this token is not for {0}s; `mesarch join-token create {0}` prints one")]
    WrongRole(MachineRole),
    #[error(
        "this machine belongs to another cluster than the token, or the CA was rotated in between; \
         \"What comes next\" in ops/docs/how-to/install.md says how to start over"
    )]
    OtherCluster,
    #[error("the settings in /etc/mesarch have `{0}`; remove it, or start the unit with systemctl")]
    Conflict(&'static str),
}

/// The contents of the unit's two files of variables.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// Variables of every start.
    pub(super) environment: String,
    /// Variables of this start only.
    pub(super) setup_environment: String,
}

impl Plan {
    pub(super) fn new(machine: &Machine, request: &Request) -> Result<Self, Refusal> {
        check(machine, request)?;

        // An admitted master needs a new token if its first one has expired before it became a voter.
        let mut plan = Self { environment: machine.environment.clone(), setup_environment: String::new() };
        if let Some(token) = &request.token {
            set_variable(&mut plan.setup_environment, "MESARCH_JOIN", &token.to_string());
        }
        if machine.ca.is_some() {
            return Ok(plan);
        }

        if request.token.is_none() {
            set_variable(&mut plan.setup_environment, "MESARCH_MASTER_BOOTSTRAP", "true");
        }

        // The address must outlive a reboot during the setup, and the loss of the data directory: only there
        // does a later `init` hear the other masters.
        let listen = request.listen.map(|listen| listen.to_string());
        let domain = request.domain.as_ref().map(ToString::to_string);
        for (flag, value) in [("listen", listen), ("domain", domain)] {
            if let Some(value) = value.filter(|value| machine.setting(flag).as_ref() != Some(value)) {
                let name = format!("MESARCH_{}_{flag}", machine.role).to_uppercase();
                set_variable(&mut plan.environment, &name, &value);
            }
        }

        let has_name = machine.setting("hostname").is_some() || machine.setting("advertise").is_some();
        if machine.role == MachineRole::Agent && !has_name && !machine.host_name.starts_with("localhost") {
            set_variable(&mut plan.environment, "MESARCH_AGENT_HOSTNAME", &machine.host_name);
        }
        Ok(plan)
    }
}

/// Returns the content of `backup.env` with which the backups find the keys of a master.
pub(super) fn backup_environment(machine: &Machine, present: &str) -> String {
    const VARIABLE: &str = "MESARCH_MASTER_KEYS";

    let mut environment = present.to_owned();
    let keys = machine.keys();
    if keys != Path::new(KEYS_DEFAULT) && !present.lines().any(|line| line.trim().starts_with(VARIABLE)) {
        set_variable(&mut environment, VARIABLE, &keys.display().to_string());
    }
    environment
}

fn check(machine: &Machine, request: &Request) -> Result<(), Refusal> {
    if machine.is_on("insecure") || machine.variable("MESARCH_INSECURE") == Some("true") {
        return Err(Refusal::Conflict("insecure"));
    }
    if machine.is_on("bootstrap") {
        return Err(Refusal::Conflict("bootstrap"));
    }
    // Such a machine can be a running member without a certificate, which a failed setup would disable.
    if machine.is_on("accept-insecure") {
        return Err(Refusal::Conflict("accept-insecure"));
    }

    let Some(token) = &request.token else { return Ok(()) };
    if token.role != machine.role {
        return Err(Refusal::WrongRole(machine.role));
    }
    if machine.ca.is_some_and(|ca| ca != token.ca) {
        return Err(Refusal::OtherCluster);
    }
    Ok(())
}

/// Appends a line. systemd uses the last value of a variable.
fn set_variable(file: &mut String, name: &str, value: &str) {
    if !file.is_empty() && !file.ends_with('\n') {
        file.push('\n');
    }
    file.push_str(&format!("{name}={value}\n"));
}

#[cfg(test)]
mod tests {
    use mesarch_security::MachineRole::{Agent, Master};

    use super::*;

    const CA: Fingerprint = Fingerprint([1; 32]);

    fn machine(role: MachineRole, table: &str, environment: &str) -> Machine {
        let table = toml::from_str(table).unwrap();
        Machine { role, host_name: "n1".to_owned(), table, environment: environment.to_owned(), ca: None }
    }

    fn join(role: MachineRole) -> Request {
        Request {
            token: Some(JoinToken::generate(role, CA, vec!["m1:5050".to_owned()])),
            listen: None,
            domain: None,
        }
    }

    #[test]
    fn only_the_first_start_of_a_new_master_bootstraps() {
        let init = Request { token: None, listen: "10.0.0.1:5050".parse().ok(), domain: "eu/a".parse().ok() };
        let new = machine(Master, "", "");
        let plan = Plan::new(&new, &init).unwrap();
        assert_eq!(plan.environment, "MESARCH_MASTER_LISTEN=10.0.0.1:5050\nMESARCH_MASTER_DOMAIN=eu/a\n");
        assert_eq!(plan.setup_environment, "MESARCH_MASTER_BOOTSTRAP=true\n");
        let interrupted = machine(Master, "", &plan.environment);
        assert_eq!(Plan::new(&interrupted, &init), Ok(plan));
        assert!(!Plan::new(&new, &join(Master)).unwrap().setup_environment.contains("BOOTSTRAP"));

        let member = Machine { ca: Some(CA), ..new };
        assert_eq!(Plan::new(&member, &init).unwrap().setup_environment, "");
    }

    #[test]
    fn only_a_new_agent_without_a_name_gets_one_and_no_token_is_stored() {
        for (machine, expected) in [
            (machine(Agent, "", "A=1"), "A=1\nMESARCH_AGENT_HOSTNAME=n1\n"),
            (machine(Agent, "hostname = 'x'", ""), ""),
            (Machine { host_name: "localhost".to_owned(), ..machine(Agent, "", "") }, ""),
            (Machine { ca: Some(CA), ..machine(Agent, "", "") }, ""),
        ] {
            let plan = Plan::new(&machine, &join(Agent)).unwrap();
            assert_eq!(plan.environment, expected);
            assert!(plan.setup_environment.starts_with("MESARCH_JOIN=agent."));
        }
    }

    #[test]
    fn wrong_tokens_and_conflicting_settings_are_refused() {
        let request = join(Master);
        for (machine, refusal) in [
            (machine(Agent, "", ""), Refusal::WrongRole(Agent)),
            (Machine { ca: Some(Fingerprint([2; 32])), ..machine(Master, "", "") }, Refusal::OtherCluster),
            (machine(Master, "bootstrap = true", ""), Refusal::Conflict("bootstrap")),
            (machine(Master, "", "MESARCH_INSECURE=true"), Refusal::Conflict("insecure")),
            (machine(Master, "accept_insecure = true", ""), Refusal::Conflict("accept-insecure")),
        ] {
            assert_eq!(Plan::new(&machine, &request), Err(refusal));
        }
    }

    #[test]
    fn backups_find_the_keys_in_another_data_directory() {
        let moved = machine(Master, "data-dir = '/a'", "");
        let environment = backup_environment(&moved, "MESARCH_BACKUPS_KEPT=2");
        assert_eq!(environment, "MESARCH_BACKUPS_KEPT=2\nMESARCH_MASTER_KEYS=/a/security\n");
        assert_eq!(backup_environment(&moved, &environment), environment);
        assert_eq!(backup_environment(&machine(Master, "", ""), ""), "");
    }

    #[test]
    fn the_keys_follow_the_settings() {
        for (machine, expected) in [
            (machine(Master, "", "# MESARCH_MASTER_DATA_DIR=/b"), KEYS_DEFAULT),
            (machine(Master, "data_dir = '/a'", ""), "/a/security"),
            (machine(Agent, "work-dir = '/a'", "MESARCH_AGENT_WORK_DIR=\"/b\""), "/b/security"),
        ] {
            assert_eq!(machine.keys().to_str(), Some(expected));
        }
    }
}
