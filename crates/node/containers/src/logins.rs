//! Finds the login for the registry of an image: that of the task's team, or one in the files of the Docker
//! command line.

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bollard::auth::DockerCredentials;
use mesarch_mesos_api::registry::{DOCKER_HUB, normalize, registry_of};
use mesarch_proto::instructions::TeamLogin;
use rustix::fs::{CWD, MemfdFlags, Mode, OFlags, ResolveFlags, memfd_create, openat2};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{process::Command, time::timeout};

use crate::{Container, environment::PATH};

/// Files with logins in the sandbox of a task, which usually come from one of its URIs. The first one counts.
const IN_SANDBOX: [&str; 2] = [".docker/config.json", ".dockercfg"];
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The name under which credential helpers know Docker Hub.
const DOCKER_HUB_URL: &str = "https://index.docker.io/v1/";
/// Maximum time for a credential helper. Then it is killed, and the pull fails.
const HELPER_WITHIN: Duration = Duration::from_secs(30);
/// The answer of a helper that has no login for a registry.
const HELPER_HAS_NONE: &str = "credentials not found";
/// The user with which a helper says that its secret is an identity token.
const TOKEN_USER: &str = "<token>";

/// The credentials for one registry.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Login {
    registry: String,
    user: String,
    password: String,
    identity_token: Option<String>,
}

impl Login {
    /// `credentials` are `USER:PASSWORD`.
    fn new(registry: &str, credentials: &str) -> Self {
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        Self {
            registry: registry.to_owned(),
            user: user.to_owned(),
            password: password.to_owned(),
            identity_token: None,
        }
    }

    pub(crate) fn for_docker(&self) -> DockerCredentials {
        DockerCredentials {
            username: Some(self.user.clone()),
            password: Some(self.password.clone()),
            identitytoken: self.identity_token.clone(),
            serveraddress: Some(self.registry.clone()),
            ..Default::default()
        }
    }

    /// Passes the login to `skopeo`, whose `flag` names a file with logins. All users can read the arguments
    /// of a program.
    pub(crate) fn add_to_skopeo(&self, skopeo: &mut Command, flag: &str) -> io::Result<()> {
        let auth = STANDARD.encode(format!("{}:{}", self.user, self.password));
        let entry = json!({ "auth": auth, "identitytoken": self.identity_token });
        let config = json!({ "auths": BTreeMap::from([(&self.registry, entry)]) });
        skopeo.args([flag, "/dev/stdin"]).stdin(file_in_memory(&config.to_string())?);
        Ok(())
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "login of {} for {}", self.user, self.registry)
    }
}

/// The sources of logins for the image of one task.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logins {
    team: Option<TeamLogin>,
    /// The file of `--docker-config`.
    agent_file: Option<PathBuf>,
    helper_variables: BTreeMap<String, String>,
}

impl Logins {
    pub(crate) fn of(container: &Container) -> Self {
        let settings = &container.run.settings;
        let mut helper_variables = settings.downloads.variables.clone();
        helper_variables.extend(settings.helper_variables.clone());
        Self {
            team: container.instructions.registry_login.clone(),
            agent_file: settings.docker_config.clone(),
            helper_variables,
        }
    }

    /// The owner of the images that are pulled with these logins. `None` means that every task may pull them.
    pub(crate) fn owner(&self) -> Option<&str> {
        self.team.as_ref().map(|team| team.owner.as_str())
    }

    /// Returns the login of the team, or else that of the agent.
    ///
    /// # Errors
    /// Returns an error if the agent's file is invalid, or if its credential helper fails.
    pub(crate) async fn find(&self, registry: &str) -> io::Result<Option<Login>> {
        if let Some(team) = self.team.as_ref().filter(|team| team.registry == registry) {
            return Ok(Some(Login::new(registry, &team.credentials)));
        }
        let Some(path) = &self.agent_file else { return Ok(None) };
        let config = Config::read(path).await?;
        let of_helper = match config.helper(registry) {
            Some(helper) => self.ask_helper(helper, registry, HELPER_WITHIN).await?,
            None => None,
        };
        Ok(of_helper.or_else(|| config.login(registry)))
    }

    async fn ask_helper(&self, helper: &str, registry: &str, within: Duration) -> io::Result<Option<Login>> {
        let program = format!("docker-credential-{helper}");
        let failed =
            |reason: String| io::Error::other(format!("the agent's credential helper {program} {reason}"));
        let server = if registry == DOCKER_HUB { DOCKER_HUB_URL } else { registry };
        let mut command = Command::new(&program);
        command.arg("get").stdin(file_in_memory(server)?).kill_on_drop(true);
        command.env_clear().env("PATH", PATH).env("HOME", "/root").envs(&self.helper_variables);
        // The current directory is the sandbox, whose files the task chooses.
        command.current_dir("/");
        let output = timeout(within, command.output())
            .await
            .map_err(|_| failed(format!("has not answered within {} s", within.as_secs())))?
            .map_err(|error| failed(format!("cannot be started: {error}")))?;
        if !output.status.success() {
            let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            if printed.contains(HELPER_HAS_NONE) {
                return Ok(None);
            }
            return Err(failed(format!("has failed for {registry}: {:.300}", printed.trim())));
        }
        // The error of the parser could quote the secret.
        let answer: HelperAnswer = serde_json::from_slice(&output.stdout)
            .map_err(|_| failed("has not answered with Username and Secret in JSON".to_owned()))?;
        Ok(Some(answer.into_login(registry)))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperAnswer {
    username: String,
    secret: String,
}

impl HelperAnswer {
    fn into_login(self, registry: &str) -> Login {
        let login = Login { registry: registry.to_owned(), ..Login::default() };
        if self.username == TOKEN_USER {
            Login { identity_token: Some(self.secret), ..login }
        } else {
            Login { user: self.username, password: self.secret, ..login }
        }
    }
}

/// A `config.json`, or a `.dockercfg`, which has the registries at its top level.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    #[serde(default)]
    auths: BTreeMap<String, Value>,
    #[serde(default)]
    cred_helpers: BTreeMap<String, String>,
    creds_store: Option<String>,
    #[serde(flatten)]
    top_level: BTreeMap<String, Value>,
}

impl Config {
    async fn read(path: &Path) -> io::Result<Self> {
        let failed = |reason: String| {
            io::Error::other(format!("cannot read the agent's --docker-config {}: {reason}", path.display()))
        };
        let text = tokio::fs::read_to_string(path).await.map_err(|error| failed(error.to_string()))?;
        // The error of the parser could quote a password.
        serde_json::from_str(&text).map_err(|error| failed(format!("line {} is invalid", error.line())))
    }

    /// Returns a helper only for a registry that the file names. Some helpers give their token to any host,
    /// and a team chooses it.
    fn helper(&self, registry: &str) -> Option<&str> {
        let own = self.cred_helpers.iter().find(|(server, _)| normalize(server) == registry);
        let is_named = self.auths.keys().any(|server| normalize(server) == registry);
        let helper = own.map(|(_, helper)| helper).or(self.creds_store.as_ref().filter(|_| is_named))?;
        Some(helper.as_str()).filter(|helper| !helper.is_empty())
    }

    fn login(&self, registry: &str) -> Option<Login> {
        let mut entries = self.auths.iter().chain(&self.top_level);
        let (_, entry) = entries.find(|(server, _)| normalize(server) == registry)?;
        let credentials = STANDARD.decode(entry["auth"].as_str().unwrap_or_default()).ok()?;
        let identity_token = entry["identitytoken"].as_str().map(str::to_owned);
        if credentials.is_empty() && identity_token.is_none() {
            return None;
        }
        Some(Login { identity_token, ..Login::new(registry, &String::from_utf8_lossy(&credentials)) })
    }
}

/// Returns the login in the files of a sandbox. Their helpers are not run, because they would have the rights
/// of the agent.
pub(crate) fn in_sandbox(sandbox: &Path, registry: &str) -> Option<Login> {
    let text = IN_SANDBOX.iter().find_map(|name| read_in_sandbox(sandbox, Path::new(name)))?;
    serde_json::from_str::<Config>(&text).ok()?.login(registry)
}

/// The user of the task can put links into the sandbox, and these are not followed.
fn read_in_sandbox(sandbox: &Path, name: &Path) -> Option<String> {
    let directory =
        rustix::fs::openat(CWD, sandbox, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let file = File::from(openat2(directory, name, flags, Mode::empty(), resolve).ok()?);
    let mut text = String::new();
    file.take(FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Adds the way out to the error of a pull, if a registry has refused a team.
pub(crate) fn with_advice(error: io::Error, container: &Container, image: &str) -> io::Error {
    let message = error.to_string();
    if !container.is_of_team() || !["auth", "denied"].iter().any(|word| message.contains(word)) {
        return error;
    }
    let registry = registry_of(image);
    io::Error::other(format!(
        "{message}; `mesarch registry login {registry} --username NAME` stores a login for the team"
    ))
}

fn file_in_memory(content: &str) -> io::Result<File> {
    let file = File::from(memfd_create("login", MemfdFlags::CLOEXEC)?);
    file.write_all_at(content.as_bytes(), 0)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use tempfile::TempDir;

    use super::*;

    fn entry(credentials: &str) -> Value {
        json!({ "auth": STANDARD.encode(credentials) })
    }

    /// Returns the logins of an agent with this file, and with the helper `test`, which runs `script`.
    fn agent(config: &Value, script: &str) -> (TempDir, Logins) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.json");
        fs::write(&file, config.to_string()).unwrap();
        // A file that this process has just written can be open in the child of another test, and then cannot
        // be executed.
        let install = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", install]).arg(dir.path().join("docker-credential-test")).arg(script);
        assert!(shell.status().unwrap().success());
        let helper_variables = [("PATH".to_owned(), format!("{}:{PATH}", dir.path().display()))].into();
        (dir, Logins { team: None, agent_file: Some(file), helper_variables })
    }

    #[tokio::test]
    async fn the_login_of_a_team_comes_first_and_goes_only_to_its_registry() {
        let auths =
            json!({ "reg.io": entry("agent:a"), "https://index.docker.io/v1/": entry("hub:h"), "no.io": {} });
        let (_dir, mut logins) = agent(&json!({ "auths": auths, "psFormat": "table" }), "");
        assert_eq!(logins.find("reg.io").await.unwrap(), Some(Login::new("reg.io", "agent:a")));
        let team =
            TeamLogin { owner: "shop".into(), registry: "reg.io".into(), credentials: "ci:p:w".into() };
        logins.team = Some(team);
        let found = logins.find("reg.io").await.unwrap().unwrap();
        assert_eq!([found.user, found.password], ["ci", "p:w"]);
        assert_eq!(logins.find("docker.io").await.unwrap(), Some(Login::new("docker.io", "hub:h")));
        assert_eq!(logins.find("no.io").await.unwrap(), None);
        assert_eq!(logins.find("other.io").await.unwrap(), None);
    }

    #[tokio::test]
    async fn the_helpers_of_the_agent_give_logins() {
        let script = r#"server=$(cat); case $server in
            none.io) echo 'credentials not found in native keychain'; exit 1;;
            token.io) echo '{"Username":"<token>","Secret":"t"}';;
            *) echo "{\"Username\":\"$1\",\"Secret\":\"$server\"}";; esac"#;
        let (_dir, logins) = agent(&json!({ "credHelpers": { "reg.io": "test" } }), script);
        assert_eq!(logins.find("reg.io").await.unwrap(), Some(Login::new("reg.io", "get:reg.io")));
        assert_eq!(logins.find("other.io").await.unwrap(), None);

        let auths = json!({ "https://index.docker.io/v1/": {}, "token.io": {}, "none.io": {} });
        let config = json!({ "auths": auths, "credsStore": "test", "credHelpers": { "reg.io": "missing" } });
        let (_dir, logins) = agent(&config, script);
        assert_eq!(logins.find("other.io").await.unwrap(), None);
        assert_eq!(logins.find("docker.io").await.unwrap().unwrap().password, DOCKER_HUB_URL);
        assert_eq!(logins.find("token.io").await.unwrap().unwrap().identity_token.as_deref(), Some("t"));
        assert_eq!(logins.find("none.io").await.unwrap(), None);
        let error = logins.find("reg.io").await.unwrap_err().to_string();
        assert!(error.contains("docker-credential-missing cannot be started"), "{error}");
    }

    #[tokio::test]
    async fn a_helper_that_fails_or_hangs_is_named() {
        for (script, within, expected) in [
            ("echo expired >&2; exit 1", HELPER_WITHIN, "has failed for reg.io: expired"),
            ("echo '\"swordfish\"'", HELPER_WITHIN, "has not answered with Username"),
            ("exec sleep 600", Duration::from_millis(10), "has not answered within"),
        ] {
            let (_dir, logins) = agent(&json!({}), script);
            let error = logins.ask_helper("test", "reg.io", within).await.unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("swordfish"), "{error}");
        }
    }

    #[test]
    fn links_in_a_sandbox_are_not_followed() {
        let (dir, logins) = agent(&json!({ "auths": { "reg.io": entry("agent:a") } }), "");
        let sandbox = dir.path().join("sandbox");
        fs::create_dir_all(sandbox.join(".docker")).unwrap();
        symlink(logins.agent_file.unwrap(), sandbox.join(".docker/config.json")).unwrap();
        assert_eq!(in_sandbox(&sandbox, "reg.io"), None);
        fs::write(sandbox.join(".dockercfg"), json!({ "reg.io": entry("old:o") }).to_string()).unwrap();
        assert_eq!(in_sandbox(&sandbox, "reg.io"), Some(Login::new("reg.io", "old:o")));
    }
}
