//! Private images, in a real registry that asks for a password.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Settings, free_address, wait_for};
use serde_json::json;

use super::{Engine, Registry, in_private_network};
use crate::e2e::security::{administer, run_as, secure};
use crate::support::command::{finish, mesarch};

const PASSWORD: &str = "pass:word";
/// The user `ci` with the bcrypt hash of [`PASSWORD`].
const HTPASSWD: &str = "ci:$2b$04$abcdefghijklmnopqrstuu7govE5p0NSk1WUEk5C2Qm3hpPC6VJ66\n";
/// The flags of `mesarch run` for Docker and for `runc`.
const RUNTIMES: [&str; 2] = ["docker", "runc"];

impl Registry {
    /// Starts a registry that asks for the password. It has a copy of the present images of the open
    /// registry.
    async fn start_private(engine: &Engine, name: &str) -> Result<Self> {
        let address = free_address()?;
        let folder = engine.path(name);
        ensure!(Command::new("cp").arg("-a").arg(engine.path("registry")).arg(&folder).status()?.success());
        fs::write(folder.join("htpasswd"), HTPASSWD)?;
        let settings = json!({ "version": "0.1", "http": { "addr": address.to_string() },
            "storage": { "filesystem": { "rootdirectory": folder } },
            "auth": { "htpasswd": { "realm": name, "path": folder.join("htpasswd") } } });
        fs::write(folder.join("settings.yml"), settings.to_string())?;
        let log = File::create(folder.join("log"))?;
        let mut server = Command::new("docker-registry");
        server.arg("serve").arg(folder.join("settings.yml")).stdout(log.try_clone()?).stderr(log);
        let registry = Self { address, server: server.spawn().context("cannot start docker-registry")? };
        wait_for("the private registry", async || std::net::TcpStream::connect(address).ok()).await?;
        Ok(registry)
    }
}

/// The only member of a team.
struct Member<'a> {
    cluster: &'a Cluster,
    token: String,
}

impl<'a> Member<'a> {
    async fn of_new_team(cluster: &'a Cluster, team: &str, user: &str) -> Result<Self> {
        administer(cluster, &["team", "add", team, "--agent-network"]).await?;
        let token = administer(cluster, &["user", "add", user, "--team", team]).await?;
        Ok(Self { cluster, token })
    }

    async fn succeeds(&self, arguments: &[&str]) -> Result<String> {
        let ended = run_as(self.cluster, Some(&self.token), arguments).await?;
        ensure!(ended.status == 0, "{arguments:?}: {ended:?}");
        Ok(ended.out)
    }

    async fn log_in(&self, registry: &Registry, password: &str) -> Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, format!("{password}\n"))?;
        let arguments = ["registry", "login", &registry.address.to_string(), "--username=ci"];
        let mut command = mesarch(&self.cluster.addresses().join(","), &arguments)?;
        command.env("MESARCH_CONFIG", self.cluster.admin_config()).env("MESARCH_TOKEN", &self.token);
        command.stdin(File::open(&file)?);
        let ended = finish(command).await?;
        ensure!(ended.status == 0, "{ended:?}");
        Ok(())
    }

    async fn runs(&self, image: &str) -> Result<()> {
        for runtime in RUNTIMES {
            let variables = self
                .succeeds(&["run", "--runtime", runtime, "--image", image, "--", "/bin/busybox", "env"])
                .await?;
            ensure!(variables.contains("MESOS_SANDBOX") && !variables.contains(PASSWORD), "{variables}");
        }
        Ok(())
    }

    /// Checks that the agent refuses an image, with an error that contains `reason`.
    async fn cannot_run(&self, runtimes: &[&str], image: &str, reason: &str) -> Result<()> {
        for runtime in runtimes {
            let arguments = ["run", "--runtime", *runtime, "--image", image, "--", "/bin/busybox", "true"];
            let ended = run_as(self.cluster, Some(&self.token), &arguments).await?;
            ensure!(ended.status == 125 && ended.err.contains(reason), "{runtime} {image}: {ended:?}");
        }
        Ok(())
    }
}

/// Starts a cluster whose agent has a credential helper for this registry.
async fn cluster_with_helper(engine: &Engine, registry: &Registry) -> Result<Cluster> {
    let helper = engine.path("docker-credential-test");
    let answer = json!({ "Username": "ci", "Secret": PASSWORD });
    fs::write(&helper, format!("#!/bin/sh\necho '{answer}'\n"))?;
    fs::set_permissions(&helper, PermissionsExt::from_mode(0o755))?;
    let config = format!(r#"{{"credHelpers":{{"{}":"test"}}}}"#, registry.address);
    fs::write(engine.path("config.json"), config)?;
    let agent_flags =
        vec![engine.daemon.agent_flag(), format!("--docker-config={}", engine.path("config.json").display())];
    let path = format!("{}:{}", engine.folder.path().display(), std::env::var("PATH")?);
    let node_environment = vec![("agent-1".to_owned(), ("PATH".to_owned(), path))];
    let cluster = Cluster::start(1, 1, Settings { agent_flags, node_environment, ..secure() }).await?;
    fs::set_permissions(cluster.dir(), PermissionsExt::from_mode(0o755))?;
    Ok(cluster)
}

async fn deploy(member: &Member<'_>, image: &str) -> Result<()> {
    let file = member.cluster.dir().join("shop.yml").display().to_string();
    let web = json!({ "image": image, "init": true, "entrypoint": "/bin/busybox sleep 1000",
        "deploy": { "update_config": { "monitor": "0s" } } });
    fs::write(&file, json!({ "name": "shop", "services": { "web": web } }).to_string())?;
    member.succeeds(&["stack", "deploy", &file]).await?;

    let grep = Command::new("grep")
        .env("LC_ALL", "C")
        .args(["-rlF", PASSWORD])
        .arg(member.cluster.dir())
        .output()?;
    ensure!(
        grep.stdout.is_empty(),
        "these files have the password: {}",
        String::from_utf8_lossy(&grep.stdout)
    );
    // The cluster runs, so a temporary file may vanish during the search.
    let errors = String::from_utf8_lossy(&grep.stderr);
    let has_searched = grep.status.code().is_some()
        && errors.lines().all(|line| line.ends_with("No such file or directory"));
    ensure!(has_searched, "cannot search for the password: {grep:?}");

    member.succeeds(&["stack", "rm", "shop", "--yes"]).await.map(drop)
}

async fn private_images() -> Result<()> {
    let engine = Engine::start(None).await?;
    let open = Registry::start(&engine).await?;
    engine.script(&["large", &open.address.to_string(), "tool:1", "1"])?;
    let of_agent = Registry::start_private(&engine, "of-agent").await?;
    engine.script(&["large", &open.address.to_string(), "app:1", "1"])?;
    let private = Registry::start_private(&engine, "private").await?;
    // The open registry keeps only the manifest, which anybody could write who knows the digests.
    let layers = engine.path("registry/docker/registry/v2/repositories/app/_layers");
    fs::rename(&layers, engine.path("layers"))?;
    let cluster = cluster_with_helper(&engine, &of_agent).await?;
    let alice = Member::of_new_team(&cluster, "shop", "alice").await?;
    let bob = Member::of_new_team(&cluster, "blog", "bob").await?;

    let image = format!("{}/app:1", private.address);
    alice
        .cannot_run(
            &RUNTIMES,
            &image,
            &format!("`mesarch registry login {} --username NAME`", private.address),
        )
        .await?;
    alice.log_in(&private, PASSWORD).await?;
    deploy(&alice, &image).await?;
    alice.runs(&image).await?;

    let by_digest = engine.docker(&["image", "inspect", "--format={{index .RepoDigests 0}}", &image])?;
    let id = engine.docker(&["image", "inspect", "--format={{.Id}}", &image])?;
    let short_id = id.trim_start_matches("sha256:").get(..12).context("an id")?;
    bob.cannot_run(&RUNTIMES, &image, "cannot pull").await?;
    bob.cannot_run(&RUNTIMES, by_digest.trim(), "cannot pull").await?;
    bob.cannot_run(&["docker"], id.trim(), "cannot pull").await?;
    bob.cannot_run(&["docker"], short_id, "cannot pull").await?;
    bob.log_in(&private, "guess").await?;
    bob.cannot_run(&RUNTIMES, by_digest.trim(), "cannot pull").await?;
    let copy = format!("{}/app:1", open.address);
    bob.cannot_run(&["runc"], &copy, "cannot pull").await?;
    // The first attempt has left its name in the engine.
    for _ in 0..2 {
        bob.cannot_run(&["docker"], &copy, "has not proved").await?;
    }

    // The agent's helper serves all teams.
    bob.runs(&format!("{}/tool:1", of_agent.address)).await?;

    // A team needs no registry for an image that it has run, as long as it has its login.
    let address = private.address.to_string();
    drop(private);
    alice.runs(&image).await?;
    alice.succeeds(&["registry", "logout", &address]).await?;
    alice.cannot_run(&RUNTIMES, &image, "cannot pull").await?;

    // A registry that really has the same image may give it to anybody.
    fs::rename(engine.path("layers"), &layers)?;
    bob.runs(&copy).await
}

#[test]
#[ignore = "system: needs root and Docker"]
fn only_a_team_with_a_login_runs_a_private_image() -> Result<()> {
    in_private_network(private_images())
}
