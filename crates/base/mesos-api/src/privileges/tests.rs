//! Tests of the privileged fields, and of the volumes of teams.

use serde_json::{Value, json};

use super::*;

/// A Docker container of the team `shop`, in which the field at this path has another value.
fn task(path: &str, value: Value) -> TaskInfo {
    let mut task = json!({"name": "t", "task_id": {"value": "t"}, "agent_id": {"value": "a"}, "command": {},
        "container": {"type": "DOCKER", "docker": {"image": "app", "network": "BRIDGE"}}});
    *path.split('.').fold(&mut task, |part, key| &mut part[key]) = value;
    let mut task: TaskInfo = crate::json::decode(task.to_string().as_bytes()).unwrap();
    if let Some(command) = &mut task.command {
        team::mark(command, "shop");
    }
    task
}

fn with_parameter(key: &str, value: &str) -> TaskInfo {
    task("container.docker.parameters", json!([{"key": key, "value": value}]))
}

fn with_volume(mut volume: Value) -> TaskInfo {
    volume["mode"] = json!("RW");
    volume["container_path"] = json!("/a");
    task("container.volumes", json!([volume]))
}

fn named(volume: Value) -> Value {
    json!({"source": {"type": "DOCKER_VOLUME", "docker_volume": volume}})
}

fn described(task: &TaskInfo) -> String {
    privileges(task, Some("shop")).join(", ")
}

#[test]
fn each_field_that_concerns_the_agent_is_named() {
    let disk = |disk| json!([{"name": "disk", "type": "SCALAR", "disk": disk}]);
    for (path, value, expected) in [
        ("container.docker.network", json!("NONE"), ""),
        ("container.docker.network", json!("HOST"), "network_mode (HOST)"),
        ("container.docker.network", Value::Null, "network_mode (HOST)"),
        ("container.docker.network", json!("USER"), "network_mode (USER)"),
        ("container.docker.privileged", json!(true), "privileged"),
        ("container.docker.volume_driver", json!("local"), "volume_driver"),
        ("container.rlimit_info", json!({}), "rlimit_info"),
        ("container.type", json!("MESOS"), "Docker outside of a team"),
        ("command", Value::Null, "Docker outside of a team"),
        ("command.uris", json!([{"value": "/a.tar"}]), "x-mesarch.fetch (URIs)"),
        ("resources", disk(json!({})), ""),
        ("resources", disk(json!({"persistence": {"id": "v"}})), "persistent volumes"),
        ("resources", disk(json!({"volume": {"mode": "RW", "container_path": "a"}})), "persistent volumes"),
    ] {
        let task = task(path, value);
        assert_eq!(described(&task), expected, "{path}");
        assert_eq!(is_privileged(&task), !expected.is_empty(), "{path}");
        assert_eq!(is_confined(&task), expected.is_empty(), "{path}");
    }
}

#[test]
fn a_parameter_is_harmless_only_with_a_value_that_stays_in_the_container() {
    for (key, harmless, privileged, expected) in [
        ("cap-add", "cap_chown", "MKNOD", "cap_add (MKNOD)"),
        ("cap-add", "KILL", "ALL", "cap_add (ALL)"),
        ("cgroupns", "private", "host", "cgroup (host)"),
        ("ipc", "private", "host", "ipc (host)"),
        ("pids-limit", "10000", "10001", "pids_limit (10001)"),
        ("pids-limit", "1", "0", "pids_limit (0)"),
        ("log-driver", "local", "syslog", "logging.driver (syslog)"),
        ("log-opt", "max-size=1m", "splunk-token=secret", "logging.options (splunk-token=(hidden))"),
        ("security-opt", "no-new-privileges:true", "seccomp=unconfined", "security_opt (seccomp=unconfined)"),
        ("sysctl", "net.core.somaxconn=1024", "net.ipv4.ip_forward=1", "sysctls (net.ipv4.ip_forward=1)"),
        ("tmpfs", "/a:size=1m,exec", "/a:size=1m,bind", "tmpfs (/a:size=1m,bind)"),
        ("tmpfs", "/a", "/a:dev", "tmpfs (/a:dev)"),
        ("ulimit", "nofile=1:2", "rtprio=99", "ulimits (rtprio=99)"),
        ("ulimit", "nproc=-1", "memlock=-1", "ulimits (memlock=-1)"),
    ] {
        assert_eq!(described(&with_parameter(key, harmless)), "", "{key}");
        assert_eq!(described(&with_parameter(key, privileged)), expected);
    }
    for key in ["shm-size", "user", "group-add", "cap-drop", "interactive", "pull"] {
        assert_eq!(described(&with_parameter(key, "x")), "", "{key}");
    }
    assert_eq!(described(&with_parameter("device", "/dev/kvm")), "devices (/dev/kvm)");
    for key in [
        "net",
        "pid",
        "runtime",
        "userns",
        "volume",
        "volumes-from",
        "memory",
        "privileged",
        "device-cgroup-rule",
        "",
    ] {
        assert_eq!(privileges(&with_parameter(key, "x"), Some("shop")), [format!("{key} (x)")]);
    }
}

#[test]
fn a_team_mounts_only_files_and_plain_volumes_with_its_prefix() {
    let options = json!({"parameter": [{"key": "device", "value": "/"}]});
    let own = json!({"name": "shop.data"});
    for (volume, is_allowed) in [
        (named(own.clone()), true),
        (named(json!({"name": "shop.data", "driver": "local", "driver_options": {}})), true),
        (json!({"source": {"type": "SECRET", "secret": {}}}), true),
        (named(json!({"name": "data"})), false),
        (named(json!({"name": "shopping.data"})), false),
        (named(json!({"name": "shop./../../etc"})), false),
        (named(json!({"name": "shop.data", "driver": "plugin"})), false),
        (named(json!({"name": "shop.data", "driver_options": options})), false),
        (json!({"host_path": "a"}), false),
        (json!({"host_path": "/", "source": {"type": "DOCKER_VOLUME", "docker_volume": own}}), false),
        (json!({"source": {"type": "HOST_PATH", "host_path": {"path": "/"}, "docker_volume": own}}), false),
        (json!({"host_path": "/", "source": {"type": "SECRET", "secret": {}}}), false),
        (json!({"source": {"type": "SECRET", "secret": {}, "host_path": {"path": "/"}}}), false),
        (json!({"source": {"type": "SECRET", "secret": {}, "docker_volume": {"name": "v"}}}), false),
    ] {
        assert_eq!(is_confined(&with_volume(volume.clone())), is_allowed, "{volume}");
    }
    assert_eq!(described(&with_volume(json!({"host_path": "/srv"}))), "volumes (/srv)");
    assert_eq!(described(&with_volume(named(json!({"name": "blog.data"})))), "volumes (blog.data)");
}

#[test]
fn without_docker_only_paths_of_the_agent_mount_points_and_some_limits_are_privileged() {
    let image = json!({"image": {"type": "DOCKER", "docker": {"name": "app"}}});
    let volumes = |key: &str, value: Value| json!([{"mode": "RW", "container_path": "a", key: value}]);
    let limit = |kind: &str| json!({"rlimits": [{"type": kind}]});
    let file = volumes("source", json!({"type": "SECRET", "secret": {}}));
    for (mut container, expected) in [
        (json!({"volumes": volumes("host_path", json!("b"))}), false),
        (json!({"volumes": volumes("host_path", json!("/b"))}), true),
        (json!({"volumes": volumes("source", json!({"host_path": {"path": "b"}}))}), true),
        (json!({"volumes": volumes("source", json!({"docker_volume": {"name": "shop.b"}}))}), true),
        (json!({"mesos": image, "volumes": file}), false),
        (json!({"mesos": image, "volumes": volumes("host_path", json!("b"))}), true),
        (json!({"rlimit_info": limit("RLMT_NOFILE")}), false),
        (json!({"rlimit_info": limit("RLMT_NICE")}), true),
    ] {
        container["type"] = json!("MESOS");
        let task = task("container", container.clone());
        assert_eq!(is_privileged(&task), expected, "{container}");
        assert!(!is_confined(&task), "{container}");
    }
}

#[test]
fn only_the_last_mark_counts() {
    let mut task = with_volume(named(json!({"name": "shop.data"})));
    team::mark(task.command.as_mut().unwrap(), "blog");
    assert_eq!(team::of_task(&task), Some("blog"));
    assert!(is_privileged(&task));
}

#[test]
fn a_named_volume_or_a_user_needs_a_user_namespace_unless_the_container_is_privileged() {
    assert!(needs_user_namespace(&with_volume(named(json!({"name": "shop.data"})))));
    assert!(needs_user_namespace(&with_parameter("user", "root")));
    assert!(needs_user_namespace(&with_parameter("group-add", "44")));
    assert!(!needs_user_namespace(&with_parameter("env", "A=1")));
    assert!(!needs_user_namespace(&with_volume(json!({"host_path": "/srv"}))));
}

#[test]
fn only_a_plain_volume_that_is_not_external_gets_the_prefix_and_only_once() {
    for (volume, expected) in [
        (json!({"name": "data"}), "shop.data"),
        (json!({"name": "blog.data"}), "shop.blog.data"),
        (json!({"name": "shop.data"}), "shop.data"),
        (json!({"name": "old"}), "old"),
        (json!({"name": "data", "driver": "plugin"}), "data"),
    ] {
        let mut task = with_volume(named(volume));
        team::prefix_volumes(&mut task, "shop", &["old".to_owned()]);
        let source = task.container.unwrap().volumes.remove(0).source.unwrap();
        assert_eq!(source.docker_volume.unwrap().name, expected);
    }
}

#[test]
fn a_team_may_only_read_the_time_zone_of_the_agent() {
    let mounting = |source: &str, target: &str, mode: &str| {
        task("container.volumes", json!([{"host_path": source, "container_path": target, "mode": mode}]))
    };
    for path in ["/etc/localtime", "/etc/timezone"] {
        let task = mounting(path, path, "RO");
        assert!(is_confined(&task) && !needs_user_namespace(&task), "{path}");
        assert!(is_privileged(&mounting(path, path, "RW")));
        assert!(is_privileged(&mounting("/etc/shadow", path, "RO")));
    }
    assert!(is_privileged(&mounting("/etc/shadow", "/etc/shadow", "RO")));
}

#[test]
fn a_description_has_several_values_of_a_field_and_marks_a_cut() {
    let volume = |path: &str| json!({"mode": "RW", "container_path": "/a", "host_path": path});
    let longest = format!("/{}", "b".repeat(SHOWN_CHARS_MAX - 1));
    let task =
        task("container.volumes", json!([volume("/a"), volume(&longest), volume(&format!("{longest}c"))]));
    assert_eq!(described(&task), format!("volumes (/a, {longest}, {longest}…)"));
}

#[test]
fn a_review_gets_every_privileged_value_in_full() {
    let long = format!("/srv/{}/../..", "a".repeat(40));
    let volume = |path: &str| json!({"mode": "RO", "container_path": "/a", "host_path": path});
    let mut task = task("container.volumes", json!([volume("/etc/localtime"), volume(&long)]));
    let mut expected = vec!["volumes (/etc/localtime:/a:ro)".to_owned(), format!("volumes ({long}:/a:ro)")];
    assert_eq!(Vec::from_iter(privileged_values(&task)), expected);
    task.command = Some(Default::default());
    expected.insert(0, "Docker outside of a team".to_owned());
    assert_eq!(Vec::from_iter(privileged_values(&task)), expected);
}

#[test]
fn a_review_gets_the_driver_and_all_options_of_a_volume_except_passwords() {
    let options = [("device", "//files/shop"), ("o", "password=one,user=ann,pass=two"), ("secret", "three")];
    let options = options.map(|(key, value)| json!({"key": key, "value": value}));
    let volume = json!({"name": "data", "driver": "smb", "driver_options": {"parameter": options}});

    let expected = "volumes (data:/a:rw; driver smb; device=//files/shop; \
                    o=password=(hidden),user=ann,pass=(hidden); secret=(hidden))";
    assert_eq!(Vec::from_iter(privileged_values(&with_volume(named(volume)))), [expected]);
}
