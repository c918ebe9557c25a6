//! The volumes and files of a service, and their declarations at the top level.

use std::mem::take;

use mesarch_proto::instructions::MountOption;
use mesarch_proto::mesos::v1::volume::{Mode, source::DockerVolume};
use mesarch_proto::mesos::v1::{Secret, Volume};
use mesarch_proto::stack::Service;
use mesarch_types::archive::SEED_PATH_PREFIX;
use serde_json::{Map, Value, json};

use super::{Draft, description, yaml};

/// A relative folder that has become a named volume.
struct Seed {
    /// The name of the volume, without the prefix of a team.
    volume: String,
    folder: String,
    /// Stands for the files with which the volume begins.
    content: String,
}

impl Seed {
    fn of(file: &Volume) -> Option<Self> {
        let volume = file.container_path.strip_prefix(SEED_PATH_PREFIX)?;
        let content = description(file.source.as_ref()?.secret.as_ref()?).to_owned();
        Some(Self { volume: volume.to_owned(), folder: folder_of(volume)?, content })
    }

    fn fills(&self, volume: &DockerVolume) -> bool {
        volume.name == self.volume || volume.name.split_once('.').is_some_and(|(_, own)| own == self.volume)
    }
}

/// The inverse of `volumes::local::volume_name`.
fn folder_of(volume: &str) -> Option<String> {
    let (_, mut rest) = volume.split_once("_.")?;
    let mut path = b"./".to_vec();
    while let Some(first) = rest.bytes().next() {
        let digits = rest.strip_prefix("..").and_then(|after| after.get(..2));
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        path.push(escaped.unwrap_or(if first == b'.' { b'/' } else { first }));
        rest = rest.get(if escaped.is_some() { 4 } else { 1 }..)?;
    }

    String::from_utf8(path).ok()
}

/// Removes the files that fill a volume of the service.
fn take_seeds(volumes: &mut Vec<Volume>, service: &mut Service) -> Vec<Seed> {
    let named: Vec<_> =
        volumes.iter().filter_map(|volume| volume.source.as_ref()?.docker_volume.clone()).collect();

    let mut seeds = Vec::new();
    for volume in take(volumes) {
        match Seed::of(&volume).filter(|seed| named.iter().any(|named| seed.fills(named))) {
            Some(seed) => {
                service.file_options.remove(&volume.container_path);
                seeds.push(seed);
            }
            None => volumes.push(volume),
        }
    }

    seeds
}

/// Writes an item of `volumes`. Only the long syntax allows colons, and it leaves the options in `service`.
fn item(kind: &str, source: &str, target: &str, is_read_only: bool, service: &mut Service) -> Value {
    if source.contains(':') || target.contains(':') || source.starts_with('.') {
        return json!({ "type": kind, "source": source, "target": target, "read_only": is_read_only.then_some(true) });
    }

    let mut options = if is_read_only { vec!["ro"] } else { Vec::new() };
    options.extend(service.mount_options.remove(target).unwrap_or_default().options().map(MountOption::name));
    let options = options.join(",");
    Value::String(if options.is_empty() {
        format!("{source}:{target}")
    } else {
        format!("{source}:{target}:{options}")
    })
}

impl Draft<'_> {
    /// Takes the fields of `service` that describe the mounts.
    pub(super) fn mounts(&mut self, mut volumes: Vec<Volume>, service: &mut Service) {
        let external = take(&mut service.external_volumes);
        let seeds = take_seeds(&mut volumes, service);
        for mut volume in volumes {
            let target = take(&mut volume.container_path);
            let is_read_only = volume.mode() == Mode::Ro;
            volume.mode = Volume::default().mode;
            let mut source = volume.source.take().unwrap_or_default();
            // The type follows from the field that is set.
            source.r#type = None;

            if let Some(secret) = source.secret.take() {
                self.file(&target, &secret, service);
            } else if let Some(named) = source.docker_volume.take() {
                let written = match seeds.iter().find(|seed| seed.fills(&named)) {
                    Some(seed) => {
                        // A folder implies `nocopy`.
                        service.mount_options.remove(&target);
                        let mut written = item("bind", &seed.folder, &target, is_read_only, service);
                        written["x-volume"] = json!({ "name": named.name, "first_content": seed.content });
                        written
                    }
                    None => {
                        item("volume", &self.declare_volume(named, &external), &target, is_read_only, service)
                    }
                };
                self.push("volumes", written);
            } else if let Some(path) = volume.host_path.take_if(|path| path.starts_with('/')) {
                self.push("volumes", item("bind", &path, &target, is_read_only, service));
            } else {
                self.untranslated("volume", &(&target, if is_read_only { "ro" } else { "rw" }));
            }

            self.rest(&format!("volume {target}"), &volume);
            self.rest(&format!("source of {target}"), &source);
        }

        for target in take(&mut service.anonymous_volumes) {
            self.push("volumes", json!({ "type": "volume", "target": target }));
        }
    }

    /// Returns the key of the declaration. It differs from the name if services have different options for
    /// one volume.
    fn declare_volume(&mut self, volume: DockerVolume, external: &[String]) -> String {
        let DockerVolume { name, driver, driver_options } = volume;
        let options = driver_options.unwrap_or_default().parameter.into_iter();
        let options: Map<_, _> = options.map(|option| (option.key, Value::String(option.value))).collect();
        let is_external = external.contains(&name).then_some(true);
        let declaration = yaml::literal(
            json!({ "name": name, "external": is_external, "driver": driver, "driver_opts": options }),
        );

        let declared = &mut self.shared.file["volumes"];
        let mut key = name;
        if declared.get(&key).is_some_and(|other| *other != declaration) {
            key = format!("{key}.{}", declared.as_object().map_or(0, Map::len));
        }

        declared[key.as_str()] = declaration;
        key
    }

    /// A revision does not say whether a file was a config, a secret or a relative path. The variable of a
    /// copied folder or of a large file stands for its path.
    fn file(&mut self, target: &str, secret: &Secret, service: &mut Service) {
        let (name, value) = self.placeholder(target, secret);
        let key = name.to_ascii_lowercase();

        let options = service.file_options.remove(target).unwrap_or_default();
        self.rest(&format!("seed {target}"), &options.seed_of);

        let field = if options.is_archive { "file" } else { "content" };
        self.shared.file["configs"][key.as_str()][field] = Value::String(value);

        let [uid, gid] = [options.uid, options.gid].map(|id| id.map(|id| id.to_string()));
        let mode = options.mode.map(|mode| format!("{mode:o}"));
        self.push(
            "configs",
            json!({ "source": key, "target": target, "uid": uid, "gid": gid, "mode": mode }),
        );
    }
}
