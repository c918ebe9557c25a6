//! The commands `stack`, `service` and `job` against a real cluster.

use std::process::Stdio;

use anyhow::{Result, ensure};

use super::daily_work::cluster;
use crate::e2e::security::agent_id;
use crate::support::command::{Running, finish};

const FILE: &str = r#"
name: shop
services:
  web:
    command: echo serving $$MESARCH_SLOT; THEN
    deploy: { update_config: { monitor: 1s, parallelism: 0 }, restart_policy: { delay: 100ms } }
  report:
    command: echo no orders; exit 3
    x-mesarch: { schedule: "@yearly" }
  backup:
    command: sleep 600
    x-mesarch: { schedule: "0 0 1 1 *" }
"#;

async fn life_of_a_stack() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let prints = async |status, line: &str, text: &str| {
        let ended = shell.exits(status, line, "").await?;
        ensure!(ended.out.contains(text) || ended.err.contains(text), "{line}: no {text:?} in {ended:?}");
        Ok(())
    };
    let path = cluster.dir().join("shop.yml");
    let deploy = format!("stack deploy {}", path.display());
    std::fs::write(&path, FILE.replace("@yearly", "often"))?;
    prints(2, &deploy, "shop.yml:9: services.report: ").await?;
    std::fs::write(&path, FILE.replace("THEN", "exec sleep 600"))?;
    prints(0, &format!("stack plan {}", path.display()), "+ web").await?;
    prints(0, &deploy, "revision 1 is deployed").await?;
    prints(0, &deploy, "revision 1 is deployed").await?;
    prints(0, "service logs shop/web", "[web.1] serving 1\n").await?;
    std::fs::write(&path, shell.out("stack config shop").await?)?;
    prints(0, &deploy, "revision 1 is deployed").await?;
    prints(1, "stack diff shop", "no earlier one").await?;
    std::fs::write(&path, "{ name: shop, services: { blog: { command: sleep 600 } } }")?;
    prints(2, &deploy, "removes all services of the stack shop").await?;
    let unnamed = path.with_file_name("shop").join("blog.yml");
    std::fs::create_dir(path.with_file_name("shop"))?;
    std::fs::write(&unnamed, "services: { web: { command: sleep 600 }, blog: { command: sleep 600 } }")?;
    prints(2, &format!("stack deploy {}", unnamed.display()), "removes services of the stack shop").await?;

    std::fs::write(&path, FILE.replace("THEN", "echo no database >&2; exit 1"))?;
    prints(1, &deploy, "  | no database\n").await?;
    prints(0, "stack status shop", "rolled back").await?;
    prints(1, "stack resume shop", "Deploy the file to try again").await?;
    prints(0, "stack diff shop", "\n+    command: echo serving $$MESARCH_SLOT; echo no database").await?;
    prints(0, "stack rollback shop", "is deployed").await?;
    prints(0, "stack history shop", "rollback").await?;
    let earlier = shell.exits(0, "service logs shop/web --since 10m", "").await?.err;
    ensure!(
        earlier.matches("[web.1] no database").count() >= 3 && earlier.contains(" failed at "),
        "{earlier}"
    );
    let mut logs = Running::start(shell.command("service logs -f web", "")?)?;
    ensure!(logs.line().await? == "[web.1] serving 1");
    prints(0, "service restart web", "is deployed").await?;
    prints(0, "service scale web 2", "2 of 2 ready").await?;
    logs.skip_to("[web.2] serving 2").await?;
    prints(0, "exec --no-stdin shop/web.2 printenv MESARCH_SLOT", "2\n").await?;
    prints(0, "service run shop/web -e DAY=monday -- printenv DAY", "monday\n").await?;
    let mut with_input = shell.command("service run shop/web -- false", "")?;
    with_input.stdin(std::fs::File::open(&path)?);
    let failed = finish(with_input).await?;
    ensure!(failed.status == 1 && failed.err.contains("the command failed"), "{failed:?}");
    ensure!(failed.err.contains("does not get your standard input"), "{failed:?}");
    let status = shell.json("stack status shop").await?;
    ensure!(status["state"] != "failed" && status["state"] != "rolled_back");
    let rows = shell.json("top shop").await?;
    ensure!(
        rows[0]["name"] == "shop/web" && rows[0]["tasks"] == 2 && rows[0]["mem"].as_f64() > Some(0.0),
        "{rows}"
    );
    prints(0, "service stop web", "web: stopped").await?;
    prints(0, "stack list -o json", "web: stopped").await?;
    prints(0, "service start web", "2 of 2 ready").await?;
    prints(1, "service stop report", "is a job").await?;
    prints(2, "stop shop_web.2", "mesarch service stop shop/web").await?;
    prints(1, "teardown shop", "mesarch stack rm shop").await?;

    prints(125, "job run web", "not a job").await?;
    prints(3, "job run report", "no orders\n").await?;
    ensure!(shell.json("job history report").await?[0]["state"] == "failed");
    prints(0, "job run report -e DAY=friday -- printenv DAY", "friday\n").await?;
    ensure!(shell.json("stack status shop").await?["state"] == "failed", "another command is not the job");
    prints(0, "stack logs shop", "[report.0] no orders\n[report@").await?;
    prints(0, "job run backup --detach", "started run 1").await?;
    prints(1, "job stop backup --run 2", "no such run").await?;
    prints(0, "job stop backup", "stopped run 1").await?;

    prints(2, "stack plan shop --pull", "need a file").await?;
    prints(2, "stack volume assign shop data 127.0.0.1", "has no volume").await?;
    shell.out("stack pause shop").await?;
    prints(0, "stack list", "paused").await?;
    shell.out("stack resume shop").await?;
    prints(2, "stack rm shop", "--yes").await?;
    prints(0, "stack rm shop --yes", "removed the stack shop").await?;
    ensure!(shell.out("get stacks --all -o name").await?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_deploy_does_not_succeed_while_a_service_is_down() -> Result<()> {
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let path = cluster.dir().join("shop.yml");
    let deploy = "{ mode: global, placement: { constraints: [node.hostname == nowhere] } }";
    let file = format!("name: shop\nservices:\n  log:\n    command: sleep 600\n    deploy: {deploy}\n");
    std::fs::write(&path, file)?;

    let ended = shell.exits(1, &format!("stack deploy {} --timeout 3s", path.display()), "").await?;
    ensure!(ended.err.contains("the change stays in force"), "{ended:?}");

    let mut command = shell.command(&format!("stack deploy {}", path.display()), "")?;
    command.stderr(Stdio::piped());
    let mut waiting = Running::start(command)?;
    waiting.skip_errors_to("the change continues after Ctrl-C").await?;
    waiting.kill().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replicas_that_write_one_volume_need_a_line_in_their_file() -> Result<()> {
    const LINE: &str = "x-mesarch: { replicas_share_data: true }";
    const UNPLACEABLE: &str = r#"
name: shop
services:
  db:
    image: db
    volumes: ["data:/data"]
    deploy: { replicas: 2, placement: { constraints: [node.hostname == nowhere] } }
volumes: { data: {} }
"#;
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let path = cluster.dir().join("shop.yml");
    std::fs::write(&path, UNPLACEABLE)?;

    let deploy = format!("stack deploy {} --detach", path.display());
    for line in [&format!("stack plan {}", path.display()), &deploy] {
        let refusal = shell.exits(1, line, "").await?.err;
        ensure!(refusal.contains(LINE), "{line}: {refusal}");
    }

    std::fs::write(&path, UNPLACEABLE.replace("image: db", &format!("image: db\n    {LINE}")))?;
    for line in [&deploy, "service scale shop/db 0 --detach", "service scale shop/db 3 --detach"] {
        shell.exits(0, line, "").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs root"]
async fn gone_with_allow_starts_the_successor_of_a_writer_whose_agent_does_not_answer() -> Result<()> {
    const DATABASE: &str = "
name: shop
services:
  db:
    command: sleep 600
    volumes: ['DATA:DATA']
    deploy: { update_config: { monitor: 0s } }
";
    // Paths below /tmp are system paths, which have no data.
    let shared = tempfile::tempdir_in("/srv")?;
    let data = shared.path().join("db");
    // An empty shared path counts as not mounted.
    std::fs::create_dir(&data)?;
    let (cluster, shell) = cluster(1, 2, &[&format!("--shared-path={}", shared.path().display())]).await?;
    let first = agent_id(&cluster, 0).await?;
    let second = agent_id(&cluster, 1).await?;

    let path = cluster.dir().join("shop.yml");
    std::fs::write(&path, DATABASE.replace("DATA", &data.to_string_lossy()))?;
    shell.out(&format!("deactivate {second}")).await?;
    shell.out(&format!("stack deploy {} --yes", path.display())).await?;
    shell.out(&format!("reactivate {second}")).await?;

    // A paused agent cannot report the end of its writer.
    cluster.agents[0].pause()?;
    let name = format!("data:shop:{}", data.display());
    let refusal = shell.exits(2, &format!("gone {first} --allow data:other --yes"), "").await?.err;
    ensure!(refusal.contains(&name), "{refusal}");
    let result = shell.out(&format!("gone {first} --allow {name} --yes")).await?;
    ensure!(result.ends_with("is gone\n"), "{result}");

    shell.shows("get tasks --all", &["gone_by_operator", "running"]).await?;
    cluster.agents[0].resume()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_deploy_names_a_completed_service_that_swarm_would_restart() -> Result<()> {
    const SCRIPTS: &str = "
name: shop
services:
  worker: { command: exit 0, deploy: { update_config: { monitor: 1m } } }
  script: { command: exit 0 }
  job: { command: exit 0, deploy: { mode: replicated-job } }
";
    let (cluster, shell) = cluster(1, 1, &[]).await?;
    let path = cluster.dir().join("shop.yml");
    std::fs::write(&path, SCRIPTS)?;

    let ended = shell.exits(0, &format!("stack deploy {}", path.display()), "").await?;
    ensure!(ended.err.contains("worker has exited with status 0"), "{ended:?}");
    ensure!(ended.err.matches("has exited").count() == 1, "{ended:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stack_is_deployed_updated_scaled_and_removed() {
    life_of_a_stack().await.unwrap();
}
