//! Chooses the user namespace of each Docker container.
//!
//! An engine with `userns-remap` gives the files of images and new volumes to its remapped users, so an image
//! with `USER 472` works only among those. A container therefore gets the users of the host only if it uses
//! something of the host, or shares a volume with a container that does.
//!
//! A writer in the other namespace could not open the files of a volume, or would take them over, which no
//! rollback undoes. The state therefore records the namespace of the first writer, and other writers must
//! have it too. Engines without remapping leave no record, because both namespaces are the same there.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_mesos_api::{
    convert::driver_option,
    privileges::{TIME_ZONE_FILES, is_confined},
    team,
};
use mesarch_proto::mesos::v1::{Parameter, Volume, container_info::docker_info::Network};
use mesarch_state::{
    State,
    model::stack::{ServiceSpec, Stack, Template, VolumeUse},
};
use mesarch_types::{
    Role,
    data::{Storage, VolumeId, VolumeKind},
    user_namespace::UserNamespace,
};

use crate::template::template_task;

/// The user namespaces of a stack, which need not exist yet.
pub struct UserNamespaces<'a> {
    /// The state before the change.
    pub state: &'a State,
    /// The name of the stack.
    pub stack: &'a str,
    /// The role of the stack.
    pub role: &'a Role,
}

impl UserNamespaces<'_> {
    /// Sets the namespace in the templates of newly compiled services.
    pub fn choose(&self, services: &mut BTreeMap<String, Arc<ServiceSpec>>) {
        let mut host_volumes = BTreeSet::<VolumeId>::new();
        let mut undecided = Vec::new();
        for (name, spec) in services {
            if !is_docker(&spec.template) || is_confined(&template_task(&spec.template)) {
                continue;
            }

            let mut volumes = self.volumes(name, &spec.template);
            // A later reader, such as a backup, must not move the writers.
            volumes.retain(|id| self.of_volume(id) != Some(UserNamespace::Remapped));

            let needs_host = self.use_of_host(&spec.template).is_some()
                || volumes.iter().any(|id| self.of_volume(id) == Some(UserNamespace::Host));
            undecided.push(Candidate { spec, volumes, needs_host });
        }

        while let Some(index) = undecided.iter().position(|candidate| {
            candidate.needs_host || candidate.volumes.iter().any(|id| host_volumes.contains(id))
        }) {
            let Candidate { spec, volumes, .. } = undecided.swap_remove(index);
            host_volumes.extend(volumes);
            let template = &mut Arc::make_mut(spec).template;
            template.user_namespace = UserNamespace::Host;
            template.update_fingerprint();
        }
    }

    /// Returns an error for each service that would write a volume of the other namespace.
    pub fn refusals(&self, services: &BTreeMap<String, Arc<ServiceSpec>>) -> Vec<String> {
        let mut errors = Vec::new();
        for (name, spec) in services.iter().filter(|(_, spec)| is_docker(&spec.template)) {
            let template = &spec.template;
            let mut written =
                template.written_volumes().into_iter().chain(self.anonymous_volumes(name, template));
            let is_foreign =
                |id: &VolumeId| self.of_volume(id).is_some_and(|own| own != template.user_namespace);
            if let Some(id) = written.find(is_foreign) {
                errors.push(format!(
                    "services.{name}: volumes: {}",
                    self.describe_conflict(name, template, &id)
                ));
            }
        }
        errors
    }

    fn describe_conflict(&self, service: &str, template: &Template, id: &VolumeId) -> String {
        let (volume, alternative) = if id.kind() == VolumeKind::Slot {
            ("its anonymous volumes", "set `x-mesarch.ephemeral: true` if their files may be lost")
        } else {
            (id.as_str(), "mount the volume with `:ro` and copy its files to a new one")
        };

        match template.user_namespace {
            UserNamespace::Host => format!(
                "cannot write {volume}, whose files belong to Docker's remapped users, because {} needs the host's \
                 user namespace; do without that, or {alternative}",
                self.reason_for_host(service, template)
            ),
            UserNamespace::Remapped => format!(
                "cannot write {volume}, whose files belong to the host's user namespace; deploy the service with \
                 `userns_mode: host`, or {alternative}"
            ),
        }
    }

    /// Names the reason why a template has the namespace of the host.
    pub(crate) fn reason_for_host(&self, service: &str, template: &Template) -> String {
        if let Some(reason) = self.use_of_host(template) {
            return reason;
        }

        let volumes = self.volumes(service, template);
        match volumes.iter().find(|id| self.of_volume(id) == Some(UserNamespace::Host)) {
            Some(id) => format!("the existing volume {id}"),
            None => "another user of its volumes".to_owned(),
        }
    }

    /// The volumes that a service reads or writes.
    fn volumes(&self, service: &str, template: &Template) -> Vec<VolumeId> {
        let mounted = template.mounts.values().map(|mount| VolumeId::of_source(self.stack, &mount.source));
        mounted.chain(self.anonymous_volumes(service, template)).collect()
    }

    /// The namespace of a volume's files, if that is decided.
    fn of_volume(&self, id: &VolumeId) -> Option<UserNamespace> {
        // The frameworks of a team write its volumes too, and leave no record.
        if let VolumeKind::Named(name) = id.kind()
            && team::of_volume(name).is_some_and(|team| self.state.security().teams.contains_key(team))
        {
            return Some(UserNamespace::Remapped);
        }
        self.state.volume_namespace(id)
    }

    fn anonymous_volumes(&self, service: &str, template: &Template) -> Option<VolumeId> {
        template.may_keep_anonymous_volumes.then(|| Stack::slot_volume_of(self.stack, self.role, service))
    }

    /// Names the first part of a template that works only with the users of the host.
    fn use_of_host(&self, template: &Template) -> Option<String> {
        let task = template_task(template);
        let container = task.container.as_ref()?;
        let docker = container.docker.as_ref()?;

        let fields = [
            ("`privileged`", docker.privileged()),
            ("`network_mode: host`", docker.network() == Network::Host),
            ("a volume driver", docker.volume_driver.is_some()),
            ("a GPU", template.resources.get("gpus").0 > 0),
            // The fetched files belong to the stack's Unix user.
            ("`x-mesarch.fetch`", task.command.iter().any(|command| !command.uris.is_empty())),
        ];
        if let Some((field, _)) = fields.into_iter().find(|(_, is_set)| *is_set) {
            return Some(field.to_owned());
        }
        if let Some(parameter) = docker.parameters.iter().find(|parameter| reaches_host(parameter)) {
            return Some(format!("the option {} {:?}", parameter.key, parameter.value));
        }
        container.volumes.iter().find_map(|volume| self.mount_of_host(template, volume))
    }

    /// Names a mount whose files the engine has not created for its remapped users.
    fn mount_of_host(&self, template: &Template, volume: &Volume) -> Option<String> {
        if let Some(path) = &volume.host_path {
            let is_public = TIME_ZONE_FILES.contains(&path.as_str());
            return if is_public { None } else { Some(format!("the host path {path:?}")) };
        }

        let named = volume.source.as_ref()?.docker_volume.as_ref()?;
        let is_of_host = match Storage::of(named.driver.as_deref(), driver_option(named, "type")) {
            Storage::Memory => false,
            Storage::Shared => true,
            Storage::Local if template.volumes.get(&named.name) == Some(&VolumeUse::External) => {
                self.of_volume(&VolumeId::from(named.name.as_str())) != Some(UserNamespace::Remapped)
            }
            Storage::Local => driver_option(named, "device").is_some(),
        };
        is_of_host.then(|| format!("the volume {}", named.name))
    }
}

/// A service that may get the namespace of the host.
struct Candidate<'a> {
    spec: &'a mut Arc<ServiceSpec>,
    /// The volumes through which it would pass that namespace on.
    volumes: Vec<VolumeId>,
    needs_host: bool,
}

fn is_docker(template: &Template) -> bool {
    mesarch_proto::fields::TaskInfo(&template.task).docker().is_some()
}

fn reaches_host(parameter: &Parameter) -> bool {
    let value = parameter.value.as_str();
    match parameter.key.as_str() {
        "device" | "device-cgroup-rule" | "gpus" | "volume" | "volume-driver" | "volumes-from" => true,
        "cgroupns" | "ipc" | "net" | "network" | "pid" | "userns" | "uts" => {
            value == "host" || value.starts_with("container:")
        }
        "privileged" => value != "false",
        _ => false,
    }
}
