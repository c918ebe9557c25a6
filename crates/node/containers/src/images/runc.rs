//! A container of `runc`: its directory, and the commands that start and remove it.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
    process::{Command, Stdio},
    sync::{Arc, LazyLock},
};

use mesarch_mesos_api::secrets::is_file;
use mesarch_proto::mesos::v1::CommandInfo;
use nix::unistd::User;

use super::{bundle, provisioner, store::UnpackedImage, text};
use crate::{
    Container, RunContainers, Settings,
    data::{
        anonymous,
        directory::{self, VolumeInit},
        named_volume,
    },
    environment::PATH,
    files::delete_tree,
    inherited,
    launcher::Program,
    secret_files, users,
    volumes::{Mount, Sandbox, VolumePath},
};

/// The program that starts containers.
const RUNC: &str = "runc";
/// Directory with the state of `runc`.
const STATE: &str = "state";
/// File with the process id of the container's program, as soon as it runs.
const PID: &str = "pid";
/// File with the messages of `runc`.
const LOG: &str = "log";
/// File with the settings of the container.
const CONFIG: &str = "config.json";

/// Names files by their content. The hash has a random key, so that nobody can choose two commands with the
/// same name.
static NAMES: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Directory with the containers of a run.
pub(super) fn containers(run: &RunContainers) -> PathBuf {
    provisioner(&run.settings).join("containers").join(run.id.as_str())
}

/// The container of a task.
#[derive(Clone, Debug)]
pub(super) struct RuncContainer {
    /// Name for `runc`. It also names control groups, so it is unique on the machine.
    name: String,
    /// Directory of the container. The user of the task has no access to it.
    directory: PathBuf,
    settings: Arc<Settings>,
}

impl RuncContainer {
    /// `name` is the name of the container in its run.
    pub(super) fn new(run: &RunContainers, name: &str) -> Self {
        let directory = containers(run).join(name);
        let settings = run.settings.clone();
        Self { name: format!("{}-{name}", run.id), directory, settings }
    }

    /// Creates the container, with anonymous volumes at the paths `anonymous`. Returns the program that runs
    /// it. Blocking.
    pub(super) fn create(
        &self,
        image: &UnpackedImage,
        container: &Container,
        owner: Option<&User>,
        anonymous: &[String],
    ) -> io::Result<Program> {
        let task = &container.task;
        let directory = container.directory();
        let persistent = container.resolve_volumes()?;
        let sandbox = Sandbox {
            directory: &directory,
            parent: container.parent_sandbox(),
            owner,
            link_targets: &container.link_targets()?,
        };
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        for name in ["root", "upper", "work", STATE] {
            fs::create_dir_all(self.directory.join(name))?;
        }
        // The names are short, because the kernel limits the list of all layers to the size of a page.
        for (number, layer) in image.layers.iter().enumerate() {
            std::os::unix::fs::symlink(layer, self.directory.join(number.to_string()))?;
        }
        // With `--keep`, the control group still has the reason of the end.
        let mut program = self.program(&["run", "--keep", "--pid-file", PID, "--bundle", ".", &self.name]);
        program.layers = image.layers.len();
        let init = |directory, target| VolumeInit { directory, target, owner: owner.map(users::ids) };
        let mut volumes = Vec::new();
        for volume in
            task.container.iter().flat_map(|container| &container.volumes).filter(|volume| !is_file(volume))
        {
            if let Some(named) = named_volume(volume) {
                let directory = directory::of_volume(&self.settings, &named.name);
                volumes
                    .push(bundle::without_devices(bundle::volume(volume, &directory::content(&directory))));
                program.volume_inits.push(init(directory, bundle::target(volume)));
                continue;
            }
            let source = match sandbox.source(volume).map_err(io::Error::other)? {
                VolumePath::Machine(path) => path,
                // `runc` would follow the links of the task, so the launcher mounts these volumes first.
                source => {
                    let path = self.directory.join(format!("volume-{}", volumes.len()));
                    let target = VolumePath::New(path.clone());
                    program.mounts.push(Mount { source, target, read_only: false });
                    path
                }
            };
            volumes.push(bundle::volume(volume, &source));
        }
        for (target, directory) in self.anonymous_directories(container, anonymous) {
            volumes.push(bundle::without_devices(bundle::bind(
                &directory::content(&directory),
                &target,
                false,
            )));
            program.volume_inits.push(init(directory, target));
        }
        let open_files = self.settings.open_files.map(inherited::open_files_range);
        let read_only = container.read_only_volumes()?;
        let persistent: Vec<_> =
            persistent.iter().map(|volume| (volume.clone(), read_only.contains(volume))).collect();
        let files = secret_files::write_for_mounts(container, owner.map(users::ids))?;
        let settings =
            bundle::settings(&image.config, task, &sandbox, &persistent, volumes, &files, open_files);
        let settings = serde_json::to_vec(&settings.map_err(io::Error::other)?)?;
        users::create_private(&self.directory.join(CONFIG))?.write_all(&settings)?;
        Ok(program)
    }

    /// The anonymous volumes that need a mount, each with its directory. A VOLUME of the image that no slot
    /// keeps needs none, because the writable layer also ends with the container.
    fn anonymous_directories(&self, container: &Container, paths: &[String]) -> Vec<(String, PathBuf)> {
        let Some(slot) = anonymous::slot(container) else { return Vec::new() };
        let directory_of = |path: &str| directory::of_volume(&self.settings, &anonymous::name(&slot, path));
        paths.iter().map(|path| (path.clone(), directory_of(path))).collect()
    }

    /// The reason why the container has not started.
    pub(super) fn failure(&self) -> String {
        let log = fs::read_to_string(self.directory.join(LOG)).unwrap_or_default();
        let last =
            log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok()).next_back();
        let message = last.and_then(|entry| Some(entry["msg"].as_str()?.to_owned()));
        message
            .unwrap_or_else(|| "runc has failed; its message is in the standard error of the task".to_owned())
    }

    /// The first process of the container, if the container has started.
    pub(super) fn pid(&self) -> Option<i32> {
        fs::read_to_string(self.directory.join(PID)).ok()?.parse().ok()
    }

    /// The program that runs another command in the container. Blocking.
    ///
    /// The command is in a file, because every user of the machine can read arguments, and variables may
    /// contain secrets.
    pub(super) fn exec(
        &self,
        command: &CommandInfo,
        owner: Option<&User>,
        terminal: bool,
    ) -> io::Result<Program> {
        let settings = serde_json::from_slice(&fs::read(self.directory.join(CONFIG))?)?;
        let process = serde_json::to_vec(&bundle::other_process(settings, command, owner, terminal))?;
        // Checks repeat their command, and so use the same file.
        let name = format!("process-{:x}.json", NAMES.hash_one(&process));
        let mut file = tempfile::NamedTempFile::new_in(&self.directory)?;
        file.write_all(&process)?;
        file.persist(self.directory.join(&name))?;
        Ok(self.program(&["exec", "--process", &name, &self.name]))
    }

    fn program(&self, arguments: &[&str]) -> Program {
        let start = [RUNC, "--root", STATE, "--log", LOG, "--log-format", "json"];
        let command = CommandInfo {
            shell: Some(false),
            value: Some(RUNC.to_owned()),
            arguments: start.iter().chain(arguments).map(|&word| word.to_owned()).collect(),
            ..Default::default()
        };
        // Nothing that a framework chooses may have an effect on `runc`.
        let variables = BTreeMap::from([("PATH".to_owned(), OsString::from(PATH))]);
        Program::new(&self.settings, &command, variables, self.directory.clone(), None)
    }

    /// Kills what is left of the container, and deletes it. Has no effect if it does not exist. Blocking.
    pub(super) fn remove(&self) -> io::Result<()> {
        if !self.directory.exists() {
            return Ok(());
        }
        let mut runc = Command::new(RUNC);
        runc.args(["--root", STATE, "delete", "--force", &self.name])
            .current_dir(&self.directory)
            .env_clear()
            .env("PATH", PATH);
        let output = runc.stdin(Stdio::null()).output()?;
        if !output.status.success() {
            tracing::warn!(container = %self.directory.display(), error = %text(&output.stderr), "runc cannot delete a container");
        }
        delete_tree(&self.directory)
    }
}

/// Removes all containers of a run. Blocking.
pub(super) fn remove_run(run: &RunContainers) -> io::Result<()> {
    let all = containers(run);
    let Ok(entries) = fs::read_dir(&all) else { return Ok(()) };
    for task in entries {
        RuncContainer::new(run, &task?.file_name().to_string_lossy()).remove()?;
    }
    fs::remove_dir(&all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_of_a_command_are_not_among_the_arguments_of_runc() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(CONFIG), r#"{ "process": { "env": [] } }"#).unwrap();
        let runc = RuncContainer { name: "c".into(), directory: dir.path().into(), settings: Arc::default() };
        let command = br#"{ "value": "true", "environment": { "variables": [{ "name": "P", "value": "swordfish" }] } }"#;
        let program = runc.exec(&mesarch_mesos_api::json::decode(command).unwrap(), None, false).unwrap();
        assert!(!format!("{program:?}").contains("swordfish"), "{program:?}");
        let mut files = fs::read_dir(dir.path()).unwrap().flatten();
        assert!(files.any(|file| fs::read_to_string(file.path()).unwrap().contains("P=swordfish")));
    }
}
