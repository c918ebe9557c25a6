//! An agent with flags and environment variables as on Mesos sites.

use std::io::{Read, Write};
use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use mesarch_testkit::{Cluster, Settings};
use serde_json::{Value, json};

use crate::e2e::frameworks::task_lifecycle::{follow, subscribe};
use crate::e2e::operations::data_dir::Mounted;
use crate::support::curl::call;

/// Answers every request for a file with its URL. Returns the address of the proxy.
fn proxy() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = format!("http://{}", listener.local_addr()?);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap_or(0);
            let request = String::from_utf8_lossy(&request[..length]).into_owned();
            let url = request.split(' ').nth(1).unwrap_or_default();
            let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{url}", url.len());
            // Fails only if the client is gone.
            let _ = stream.write_all(answer.as_bytes());
        }
    });
    Ok(address)
}

/// Runs a task that copies a downloaded file to a whole disk.
async fn use_disk_and_proxy() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mounted = Mounted::with("size=1m")?;
    let disk = mounted.0.path();
    let file = |name: &str| dir.path().join(name);
    let source = json!({ "type": "MOUNT", "mount": { "root": disk } });
    let resources = json!([{ "name": "disk", "type": "SCALAR", "scalar": { "value": 100 }, "role": "db",
        "disk": { "source": source } }]);
    std::fs::write(file("resources"), resources.to_string())?;
    std::fs::write(file("attributes"), "rack:b2\n")?;
    let flag = |name: &str| format!("--{name}=file://{}", file(name).display());
    let settings = Settings {
        agent_flags: vec![flag("resources"), flag("attributes")],
        node_environment: vec![("agent-1".to_owned(), ("HTTP_PROXY".to_owned(), proxy()?))],
        ..Settings::default()
    };
    let cluster = Cluster::start(1, 1, settings).await?;
    let master = cluster.masters[0].address.to_string();
    let info = json!({ "user": "root", "name": "db", "roles": ["db"],
        "capabilities": [{ "type": "MULTI_ROLE" }, { "type": "RESERVATION_REFINEMENT" }] });
    let (mut stream, framework) = subscribe(&master, &info).await?;
    let offers = stream.next_of("OFFERS").await?;
    let offer = &offers["offers"]["offers"][0];
    ensure!(offer["attributes"][0]["text"]["value"] == "b2", "{offer}");
    let offered = offer["resources"].as_array().context("an offer has resources")?;
    let mut volume = offered.iter().find(|resource| resource["name"] == "disk").context("no disk")?.clone();
    volume["disk"]["persistence"] = json!({ "id": "v1" });
    volume["disk"]["volume"] = json!({ "mode": "RW", "container_path": "data" });
    let amount = |name: &str, value: f64| json!({ "name": name, "type": "SCALAR", "scalar": { "value": value }, "allocation_info": { "role": "db" } });
    let url = "http://no-such-host.invalid/file";
    let task: Value = json!({ "name": "t", "task_id": { "value": "t" }, "agent_id": offer["agent_id"],
        "resources": [amount("cpus", 0.1), amount("mem", 32.0), volume],
        "command": { "value": "cp file data", "uris": [{ "value": url }] } });
    let operations = json!([{ "type": "CREATE", "create": { "volumes": [volume] } },
        { "type": "LAUNCH", "launch": { "task_infos": [task] } }]);
    let accept = json!({ "framework_id": framework, "type": "ACCEPT",
        "accept": { "offer_ids": [offer["id"]], "operations": operations } });
    let (code, body) = call(&master, &stream.stream_id, &accept).await?;
    ensure!(code == 202, "ACCEPT was answered with {code}: {body}");
    let states = follow(&mut stream, &master, &framework, "t").await?;
    ensure!(states.last().is_some_and(|state| state == "TASK_FINISHED"), "{states:?}");
    ensure!(std::fs::read_to_string(disk.join("file"))? == url);
    Ok(())
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn tasks_use_the_disks_and_the_proxy_of_their_agent() {
    use_disk_and_proxy().await.unwrap();
}
