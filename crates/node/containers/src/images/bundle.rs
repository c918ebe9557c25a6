//! Settings of a container, in the format of the Open Container Initiative.

use std::path::{Path, PathBuf};

use mesarch_mesos_api::{secrets::is_file, team};
use mesarch_proto::mesos::v1::{CommandInfo, ContainerInfo, TaskInfo, Volume, volume};
use nix::unistd::User;
use serde_json::{Value, json};

use super::{SANDBOX, name, of, seccomp, store::ImageConfig};
use crate::{
    environment::PATH,
    secret_files::SecretFile,
    volumes::{Sandbox, named_limits},
};

/// Capabilities of root in a container, as in Docker.
pub(super) const CAPABILITIES: [&str; 14] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];
/// Name of the limit of open files.
const OPEN_FILES: &str = "RLIMIT_NOFILE";
/// Files of the machine that a container needs to use its network.
const NETWORK_FILES: [&str; 3] = ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"];
/// Parts of `/proc` and `/sys` that show or change the machine, as in Docker.
const MASKED: [&str; 9] = [
    "/proc/acpi",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
];
const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Reason why a task with an image cannot run, if any.
pub(crate) fn refusal(task: &TaskInfo) -> Option<String> {
    let container = task.container.as_ref()?;
    match of(Some(container)).map(name)? {
        None => return Some("container.mesos.image: only Docker images are supported".to_owned()),
        Some(name) if name.is_empty() || name.starts_with('-') => {
            return Some(format!("container.mesos.image: {name:?} is not the name of an image"));
        }
        Some(_) => {}
    }
    let command = task.command.clone().unwrap_or_default();
    (command.shell() && command.value.is_none()).then(|| {
        "command.value is missing; set command.shell to false to run the image's own command".to_owned()
    })
}

/// The mount of a volume whose content is at `source`.
pub(super) fn volume(volume: &Volume, source: &Path) -> Value {
    bind(source, &target(volume), volume.mode() == volume::Mode::Ro)
}

/// The absolute path of a volume in the container.
pub(super) fn target(volume: &Volume) -> String {
    let path = &volume.container_path;
    if path.starts_with('/') { path.clone() } else { format!("{SANDBOX}/{path}") }
}

/// Disables the device nodes in a mount. A volume gets the files of the image, and other processes of the
/// same user reach them through `/proc`, without the limits of the container.
pub(super) fn without_devices(mut mount: Value) -> Value {
    if let Some(options) = mount["options"].as_array_mut() {
        options.push("nodev".into());
    }
    mount
}

pub(super) fn bind(source: &Path, destination: &str, read_only: bool) -> Value {
    let mode = if read_only { "ro" } else { "rw" };
    json!({ "destination": destination, "type": "bind", "source": source, "options": ["rbind", mode] })
}

/// The program of a container with its arguments, as in Mesos. Without a value, a command uses the entry
/// point of the image. If the image has none, the program is the first word of its own command. Empty if
/// there is no program.
pub(super) fn words(command: &CommandInfo, image: Option<&ImageConfig>) -> Vec<String> {
    let value = command.value.clone();
    if command.shell() {
        return ["/bin/sh".to_owned(), "-c".to_owned()].into_iter().chain(value).collect();
    }
    let arguments = command.arguments.iter().cloned();
    if let Some(program) = value {
        // The first argument is the name of the program, as for commands without an image.
        return [program].into_iter().chain(arguments.skip(1)).collect();
    }
    let ImageConfig { entrypoint, cmd, .. } = image.cloned().unwrap_or_default();
    match (entrypoint.is_empty(), command.arguments.is_empty()) {
        (_, true) => entrypoint.into_iter().chain(cmd).collect(),
        (false, false) => entrypoint.into_iter().chain(arguments).collect(),
        (true, false) => cmd
            .first()
            .map(|program| [program.clone()].into_iter().chain(arguments).collect())
            .unwrap_or_default(),
    }
}

/// The settings of another process in the container that has these settings.
pub(super) fn other_process(
    mut settings: Value,
    command: &CommandInfo,
    owner: Option<&User>,
    terminal: bool,
) -> Value {
    let mut process = settings["process"].take();
    let variables = command.environment.iter().flat_map(|environment| &environment.variables);
    let variables = variables.map(|variable| format!("{}={}", variable.name, variable.value()).into());
    if let Some(all) = process["env"].as_array_mut() {
        all.extend(variables);
    }
    if let Some(owner) = owner {
        process["user"] = json!({ "uid": owner.uid.as_raw(), "gid": owner.gid.as_raw() });
    }
    if process["user"]["uid"] != 0 {
        (process["capabilities"], process["noNewPrivileges"]) =
            (json!({ "bounding": CAPABILITIES }), true.into());
    }
    (process["args"], process["terminal"], process["consoleSize"]) =
        (words(command, None).into(), terminal.into(), Value::Null);
    process
}

/// The variables of a container. Later ones override earlier ones.
fn variables(image: &ImageConfig, task: &TaskInfo, owner: Option<&User>) -> Vec<String> {
    let command = task.command.iter().filter_map(|command| command.environment.as_ref());
    let own = command.flat_map(|environment| &environment.variables);
    let mut all = vec![format!("PATH={PATH}")];
    if team::of_task(task).is_some() {
        let user = owner.map_or("root", |owner| owner.name.as_str());
        all.extend([format!("HOME={SANDBOX}"), format!("USER={user}")]);
    }
    all.extend(image.env.iter().cloned());
    all.push(format!("MESOS_SANDBOX={SANDBOX}"));
    all.extend(own.map(|variable| format!("{}={}", variable.name, variable.value())));
    all
}

/// The resource limits of a container. `open_files` is the soft and the hard limit of open files, unless the
/// container has its own. Without a value, `runc` would pass on a limit that was raised for the agent or for
/// `runc` itself.
fn limits(container: &ContainerInfo, open_files: Option<(u64, u64)>) -> Vec<Value> {
    let own: Vec<_> = container.rlimit_info.iter().flat_map(named_limits).collect();
    let has_own = own.iter().any(|(name, ..)| name == OPEN_FILES);
    let open_files = open_files.filter(|_| !has_own).map(|(soft, hard)| (OPEN_FILES.to_owned(), soft, hard));
    let all = own.into_iter().chain(open_files);
    all.map(|(name, soft, hard)| json!({ "type": name, "soft": soft, "hard": hard })).collect()
}

/// The settings of a task's container. `persistent` are directories that have the same path in the container,
/// each with true if it is read-only. `volumes` are the mounts of the other volumes.
pub(super) fn settings(
    image: &ImageConfig,
    task: &TaskInfo,
    sandbox: &Sandbox<'_>,
    persistent: &[(PathBuf, bool)],
    mut volumes: Vec<Value>,
    files: &[SecretFile],
    open_files: Option<(u64, u64)>,
) -> Result<Value, String> {
    let command = task.command.clone().unwrap_or_default();
    let words = words(&command, Some(image));
    if words.is_empty() {
        return Err("neither the task nor its image names a program".to_owned());
    }
    let owner = sandbox.owner;
    let (uid, gid) = owner.map_or((0, 0), |owner| (owner.uid.as_raw(), owner.gid.as_raw()));
    // Other users can only get capabilities from files.
    let active: &[&str] = if uid == 0 { &CAPABILITIES } else { &[] };
    let mut mounts = vec![
        json!({ "destination": "/proc", "type": "proc", "source": "proc", "options": ["nosuid", "noexec", "nodev"] }),
        json!({ "destination": "/dev", "type": "tmpfs", "source": "tmpfs",
            "options": ["nosuid", "strictatime", "mode=755", "size=65536k"] }),
        json!({ "destination": "/dev/pts", "type": "devpts", "source": "devpts",
            "options": ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"] }),
        json!({ "destination": "/dev/shm", "type": "tmpfs", "source": "shm",
            "options": ["nosuid", "noexec", "nodev", "mode=1777", "size=65536k"] }),
        json!({ "destination": "/dev/mqueue", "type": "mqueue", "source": "mqueue", "options": ["nosuid", "noexec", "nodev"] }),
        json!({ "destination": "/sys", "type": "sysfs", "source": "sysfs", "options": ["nosuid", "noexec", "nodev", "ro"] }),
    ];
    let is_replaced = |path: &str| files.iter().any(|file| file.target == path);
    let network = NETWORK_FILES.iter().filter(|file| Path::new(file).exists() && !is_replaced(file));
    mounts.extend(network.map(|file| bind(Path::new(file), file, true)));
    mounts.push(bind(sandbox.directory, SANDBOX, false));
    mounts.extend(
        persistent.iter().map(|(volume, read_only)| bind(volume, &volume.to_string_lossy(), *read_only)),
    );
    // `runc` creates mount points as root, and a link in the image could lead it into the sandbox, which
    // other tasks can change. Anonymous volumes and files therefore come first. A task with other volumes is
    // privileged, and may have files in them.
    let container = task.container.clone().unwrap_or_default();
    let position = if container.volumes.iter().all(is_file) { 0 } else { mounts.len() };
    // A volume would hide those inside it that were mounted earlier.
    volumes.sort_by_key(|volume| {
        volume["destination"].as_str().map(|path| Path::new(path).components().count())
    });
    volumes.extend(files.iter().map(|file| bind(&file.source, &file.target, true)));
    mounts.splice(position..position, volumes);
    let terminal = container.tty_info.as_ref();
    let size = terminal.and_then(|terminal| terminal.window_size.as_ref());
    let limits = limits(&container, open_files);
    let of_image = image.working_dir.as_deref().filter(|path| !path.is_empty());
    let workdir = mesarch_mesos_api::job::workdir(task).or(of_image);
    let seccomp = seccomp::profile().map_err(|error| error.to_string())?;
    Ok(json!({
        "ociVersion": "1.0.2",
        "process": {
            "terminal": terminal.is_some(),
            "consoleSize": size.map(|size| json!({ "height": size.rows, "width": size.columns })),
            // No supplementary groups: `runc` 1.1.5 looks up their ids as names in the image's `/etc/group`,
            // which can give any group.
            "user": { "uid": uid, "gid": gid },
            "noNewPrivileges": uid != 0,
            "rlimits": limits,
            "args": words,
            "env": variables(image, task, owner),
            "cwd": workdir.unwrap_or(SANDBOX),
            "capabilities": { "bounding": CAPABILITIES, "effective": active, "permitted": active },
        },
        "root": { "path": "root" },
        "hostname": container.hostname(),
        "mounts": mounts,
        "linux": {
            // The network is that of the machine. The limits are those of the control group in which `runc`
            // starts.
            "namespaces": [{ "type": "pid" }, { "type": "ipc" }, { "type": "uts" }, { "type": "mount" }],
            // Only harmless devices, such as `/dev/null`, are exceptions.
            "resources": { "devices": [{ "allow": false, "access": "rwm" }] },
            "seccomp": seccomp,
            "maskedPaths": MASKED,
            "readonlyPaths": READ_ONLY,
        },
    }))
}

#[cfg(test)]
mod tests {
    use mesarch_mesos_api::json;

    use super::*;

    #[test]
    fn containers_get_the_usual_limit_of_open_files_or_their_own() {
        let limits = |limits: &str| {
            let text = format!(r#"{{ "type": "MESOS", "rlimit_info": {{ "rlimits": [{limits}] }} }}"#);
            super::limits(&json::decode(text.as_bytes()).unwrap(), Some((1024, 4096)))
        };
        let usual = json!({ "type": "RLIMIT_NOFILE", "soft": 1024, "hard": 4096 });
        assert_eq!(limits(""), std::slice::from_ref(&usual));
        assert_eq!(limits(r#"{ "type": "RLMT_CORE", "soft": 1, "hard": 1 }"#)[1], usual);
        let own = r#"{ "type": "RLMT_NOFILE", "soft": 5, "hard": 6 }"#;
        assert_eq!(limits(own), [json!({ "type": "RLIMIT_NOFILE", "soft": 5, "hard": 6 })]);
    }

    #[test]
    fn a_container_of_a_team_gets_home_and_user_before_the_variables_of_its_image() {
        let mut task = TaskInfo::default();
        team::mark(task.command.get_or_insert_default(), "shop");
        let image = ImageConfig { env: vec!["HOME=/app".to_owned()], ..Default::default() };
        assert_eq!(
            variables(&image, &task, None)[1..4].join(" "),
            format!("HOME={SANDBOX} USER=root HOME=/app")
        );
    }

    /// The table of Mesos. The columns are images with neither an entry point nor a command, with a command,
    /// with an entry point, and with both.
    #[test]
    fn commands_and_images_are_combined_as_in_mesos() {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let images =
            [("", ""), ("", "cmd c"), ("entry e", ""), ("entry e", "cmd c")].map(|(entrypoint, cmd)| {
                ImageConfig { entrypoint: list(entrypoint), cmd: list(cmd), ..Default::default() }
            });
        for (command, expected) in [
            (r#"{ "shell": false }"#, ["", "cmd c", "entry e", "entry e cmd c"]),
            (r#"{ "shell": false, "arguments": ["x", "y"] }"#, ["", "cmd x y", "entry e x y", "entry e x y"]),
            (r#"{ "shell": false, "value": "/bin/p" }"#, ["/bin/p"; 4]),
            (r#"{ "shell": false, "value": "/bin/p", "arguments": ["p", "x"] }"#, ["/bin/p x"; 4]),
            (r#"{ "value": "a|b" }"#, ["/bin/sh -c a|b"; 4]),
            (r#"{ "value": "a|b", "arguments": ["x"] }"#, ["/bin/sh -c a|b"; 4]),
        ] {
            let command: CommandInfo = json::decode(command.as_bytes()).unwrap();
            for (image, expected) in images.iter().zip(expected) {
                assert_eq!(words(&command, Some(image)), list(expected), "{command:?} with {image:?}");
            }
        }
    }

    #[test]
    #[ignore = "system: needs the seccomp profile of containers-common"]
    fn files_are_mounted_while_only_the_image_is_there() {
        let command = Some(CommandInfo { value: Some("true".into()), ..Default::default() });
        let task = TaskInfo { command, ..Default::default() };
        let sandbox = Sandbox { directory: Path::new("/box"), parent: None, owner: None, link_targets: &[] };
        let files = [SecretFile { source: "/0".into(), target: "/a".into() }];
        let found =
            settings(&ImageConfig::default(), &task, &sandbox, &[], Vec::new(), &files, None).unwrap();
        assert_eq!(found["mounts"][0], bind(Path::new("/0"), "/a", true));
    }
}
