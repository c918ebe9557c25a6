//! One app: its command, its variables and its scheduling, and the parts that other modules convert.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::container::Runtime;
use super::input::{Field, Object};
use super::network::Port;
use super::{duration, push};

/// Maximum amount of a resource.
const AMOUNT_MAX: f64 = 1e9;
const SECRET_NAME_CHARS_MAX: usize = 256;
const HADOOP_SCHEMES: [&str; 5] = ["hdfs:", "hftp:", "s3:", "s3a:", "s3n:"];

/// An app, and the service that it becomes.
pub(super) struct App<'a, 'b> {
    pub(super) fields: &'b Object<'a>,
    pub(super) name: &'b str,
    pub(super) stack: &'b mut Value,
    pub(super) service: Value,
    pub(super) runtime: Runtime,
    pub(super) ports: Vec<Port<'a>>,
    pub(super) is_on_bridge: bool,
    /// The names of the stored secrets, by their keys in the app.
    secrets: BTreeMap<&'a str, String>,
    /// Marathon's variables that have the same value in all instances.
    constants: BTreeMap<&'static str, String>,
}

/// Returns the service, and adds its declarations to the stack.
pub(super) fn convert(fields: &Object, id: &[&str], name: &str, stack: &mut Value) -> Value {
    let mut app = App {
        fields,
        name,
        stack,
        service: json!({}),
        runtime: Runtime::Command,
        ports: Vec::new(),
        is_on_bridge: false,
        secrets: fields.take("secrets").entries().iter().filter_map(secret).collect(),
        constants: BTreeMap::from([("MARATHON_APP_ID", format!("/{}", id.join("/")))]),
    };

    app.environment();
    app.container();
    app.resources();
    app.command();
    app.fetch();
    app.labels();
    app.health_checks();
    app.scheduling();
    for constraint in &fields.take("constraints").items() {
        app.constraint(constraint);
    }

    app.user();
    app.service
}

fn secret<'a>((key, field): &(&'a str, Field<'a>)) -> Option<(&'a str, String)> {
    let source = field.object().require("source")?.trim_start_matches('/');
    let name = format!("{source:.SECRET_NAME_CHARS_MAX$}")
        .replace(|letter: char| !letter.is_ascii_alphanumeric() && !"_./".contains(letter), "-");
    field.note(format!(
        "store the value with `mesarch secret set {name}`; a team's secrets are named TEAM/NAME"
    ));
    Some((key, name))
}

impl App<'_, '_> {
    /// Returns the name of the stored secret to which a field refers.
    pub(super) fn stored_secret(&self, reference: &Field) -> Option<String> {
        let name = self.secrets.get(reference.value.as_str().unwrap_or_default()).cloned();
        name.or_else(|| reference.fail("expected a key of `secrets`"))
    }

    fn environment(&mut self) {
        for (name, field) in self.fields.take("env").entries() {
            if field.value.is_object() {
                self.service["x-mesarch"]["secret_env"][name] =
                    self.stored_secret(&field.object().take("secret")).into();
            } else {
                self.service["environment"][name] = field.scalar().into();
                check_addresses(&field);
            }
        }
    }

    fn command(&mut self) {
        let cmd = self.fields.take("cmd");
        let args = self.fields.take("args");
        let words: Vec<String> =
            args.items().iter().inspect(|word| check_addresses(word)).filter_map(Field::scalar).collect();

        match self.shell_line(&cmd) {
            Some(_) if !words.is_empty() => args.error("conflicts with `cmd`; remove one of them"),
            Some(line) if self.runtime == Runtime::Command => self.service["command"] = line.into(),
            Some(line) => {
                if !self.service["entrypoint"].is_null() {
                    cmd.note("its shell replaces the Docker parameter `entrypoint`");
                }
                self.service["entrypoint"] = "/bin/sh -c".into();
                self.service["command"] = json!([line]);
            }
            None if words.is_empty() && cmd.is_empty() && self.runtime == Runtime::Command => {
                self.fields.field.error("needs `cmd`, `args` or `container.docker.image`");
            }
            None => self.service["command"] = words.into(),
        }
    }

    /// Defines those of Marathon's variables that a line uses. Renaming them would break lines that quote or
    /// assign them.
    pub(super) fn shell_line(&mut self, field: &Field) -> Option<String> {
        let line = field.text()?;
        check_addresses(field);

        let is_end = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
        let names =
            line.split('$').skip(1).filter_map(|rest| rest.trim_start_matches('{').split(is_end).next());

        let mut exports = String::new();
        for name in names.collect::<BTreeSet<_>>() {
            let is_marathons = ["PORT_", "MARATHON_"].iter().any(|prefix| name.starts_with(prefix))
                || ["PORT", "PORTS", "MESOS_TASK_ID"].contains(&name);
            if self.fields.take("env").value.get(name).is_some() {
                continue;
            } else if let Some(value) = self.constants.get(name) {
                self.service["environment"][name] = value.as_str().into();
            } else if let Some(value) = self.variable(name) {
                exports += &format!("export {name}={value}; ");
            } else if is_marathons {
                field.note(format!(
                    "${name} is not set; use $$MESARCH_SLOT or $$MESARCH_REVISION, or add it to `environment`"
                ));
            }
        }

        Some(exports + line)
    }

    /// Returns a shell expression for a variable that differs between instances.
    fn variable(&self, name: &str) -> Option<String> {
        let port = |index| format!("$PORT{index}");
        match name {
            "HOST" => Some("$MESARCH_HOST".to_owned()),
            "PORT" if !self.ports.is_empty() => Some(port(0)),
            "PORTS" => Some((0..self.ports.len()).map(port).collect::<Vec<_>>().join(",")),
            _ => {
                let suffix = name.strip_prefix("PORT_")?;
                let is_meant =
                    |port: &Port| port.name.eq_ignore_ascii_case(suffix) || suffix.parse() == Ok(port.target);
                self.ports.iter().position(is_meant).map(port)
            }
        }
    }

    fn fetch(&mut self) {
        let mut fields = self.fields.take("uris").items();
        fields.extend(self.fields.take("fetch").items().iter().map(|item| item.object().take("uri")));

        // Responses of old versions have each URL in both fields.
        let mut urls = Vec::new();
        for field in fields {
            match field.text() {
                None => field.error("expected a URL"),
                Some(url) if urls.contains(&url) => {}
                Some(url) if url.ends_with("/docker.tar.gz") => {
                    field.dropped("for a private registry, use `mesarch registry login`, or give the agents --docker-config");
                }
                Some(url) if HADOOP_SCHEMES.iter().any(|scheme| url.starts_with(scheme)) => {
                    field.dropped("agents have no Hadoop client; serve the file over HTTP");
                }
                Some(url) => urls.push(url),
            }
        }

        self.service["x-mesarch"]["fetch"] = urls.into();
    }

    fn resources(&mut self) {
        let limits = self.fields.take("resourceLimits").object();
        let resources = &mut self.service["deploy"]["resources"];

        let kinds = [
            ("cpus", "cpus", 1.0, "MARATHON_APP_RESOURCE_CPUS"),
            ("mem", "memory", 128.0, "MARATHON_APP_RESOURCE_MEM"),
        ];
        for (key, name, default, variable) in kinds {
            let field = self.fields.take(key);
            let limit = limits.take(key);
            let is_memory = key == "mem";
            let amount = field.number(AMOUNT_MAX).unwrap_or(default);
            self.constants.insert(variable, format!("{amount:?}"));

            if amount == 0.0 {
                field.dropped("a service reserves at least something, by default 0.1 CPUs and 128M");
                continue;
            }

            let value =
                |amount: f64| if is_memory { json!(format!("{}M", amount.ceil())) } else { json!(amount) };
            if is_memory && !limit.is_set() {
                resources["limits"][name] = value(amount);
                continue;
            }

            resources["reservations"][name] = value(amount);
            if limit.value != "unlimited" {
                resources["limits"][name] = limit.number(AMOUNT_MAX).map(value).into();
            }
        }

        if let Some(count @ 1..) = self.fields.take("gpus").integer(u32::MAX) {
            resources["reservations"]["devices"] = json!([{ "capabilities": ["gpu"], "count": count }]);
        }
    }

    fn scheduling(&mut self) {
        let fields = self.fields;
        let service = &mut self.service;

        let instances = fields.take("instances").integer(u32::MAX).unwrap_or(1);
        service["deploy"]["replicas"] = instances.into();
        service["deploy"]["update_config"] =
            update_config(&fields.take("upgradeStrategy"), instances.max(1).into());

        service["restart"] = "always".into();
        let delay = fields.take("backoffSeconds").seconds().filter(|seconds| *seconds != 1);
        service["deploy"]["restart_policy"]["delay"] = delay.map(duration).into();
        service["x-mesarch"]["backoff_max"] =
            fields.take("maxLaunchDelaySeconds").seconds().map(|seconds| duration(seconds.max(1))).into();
        service["stop_grace_period"] =
            fields.take("taskKillGracePeriodSeconds").seconds().map(duration).into();

        let unreachable = fields.take("unreachableStrategy");
        if unreachable.value == "disabled" {
            service["x-mesarch"]["replace_after"] = "never".into();
        } else if unreachable.entries().iter().all(|(_, seconds)| seconds.value == 0) {
            unreachable.omit();
        } else {
            let strategy = unreachable.object();
            let delay = strategy.take("inactiveAfterSeconds").seconds().filter(|seconds| *seconds > 0);
            service["x-mesarch"]["replace_after"] = delay.map(duration).into();
            strategy.take("expungeAfterSeconds").omit();
        }
    }

    fn constraint(&mut self, field: &Field) {
        let words: Vec<String> = field.items().iter().filter_map(Field::scalar).collect();
        let (name, operator, value) = match &words[..] {
            [name, operator] => (name.as_str(), operator.as_str(), ""),
            [name, operator, value] => (name.as_str(), operator.as_str(), value.as_str()),
            _ => return field.error("expected a field, an operator, and at most one value"),
        };

        let is_host = matches!(name, "hostname" | "@hostname");
        let selector = if is_host { "node.hostname".to_owned() } else { format!("node.labels.{name}") };
        let placement = &mut self.service["deploy"]["placement"];

        match operator {
            _ if !is_host && name.starts_with('@') => field.dropped(format!("use an attribute of the agents instead of {name}")),
            "UNIQUE" | "MAX_PER" if is_host => match if operator == "UNIQUE" { Ok(1) } else { value.parse::<u64>() } {
                Ok(count @ 1..) => {
                    let max = &mut placement["max_replicas_per_node"];
                    *max = count.min(max.as_u64().unwrap_or(count)).into();
                }
                _ => field.error("MAX_PER needs a positive number"),
            },
            "GROUP_BY" if is_host => field.dropped("every service prefers to spread over the agents"),
            "UNIQUE" | "MAX_PER" | "GROUP_BY" => {
                push(&mut placement["preferences"], json!({ "spread": selector }));
                field.note(format!("{operator} becomes a preference to spread over {name}, which is no limit"));
            }
            "CLUSTER" if value.is_empty() => field.dropped(format!("choose a value, and add `{selector} == VALUE`")),
            "IS" | "LIKE" | "UNLIKE" if value.is_empty() => field.error(format!("{operator} needs a value")),
            "CLUSTER" | "IS" => push(&mut placement["constraints"], format!("{selector} == {value}")),
            "LIKE" | "UNLIKE" => match literals(value).filter(|texts| operator == "UNLIKE" || texts.len() == 1) {
                Some(texts) => {
                    let sign = if operator == "LIKE" { "==" } else { "!=" };
                    for text in &texts {
                        push(&mut placement["constraints"], format!("{selector:.300} {sign} {text}"));
                    }
                    if value.replace("\\.", "").contains('.') {
                        field.note("`.` now matches only a dot");
                    }
                }
                None => field.dropped("constraints have no patterns; give the matching agents an attribute, and compare it with =="),
            },
            _ => field.error("expected the operator UNIQUE, CLUSTER, GROUP_BY, LIKE, UNLIKE, MAX_PER or IS"),
        }
    }

    /// Converts the Unix user, which a stack has only once.
    fn user(&mut self) {
        let field = self.fields.take("user");
        let setting = &mut self.stack["x-mesarch"]["user"];
        match field.text() {
            None => field.omit(),
            Some(value) if setting.is_null() => {
                *setting = value.into();
                field.note("applies to the whole stack; remove `x-mesarch.user` to use that of your team");
            }
            Some(value) if *setting == value => {}
            Some(_) => field.dropped("a stack has one user; move this service to a stack of its own"),
        }
    }
}

fn update_config(field: &Field, instances: f64) -> Value {
    let strategy = field.object();
    let [healthy, extra] = ["minimumHealthCapacity", "maximumOverCapacity"]
        .map(|key| strategy.take(key).number(1.0).unwrap_or(1.0));
    if healthy == 1.0 && extra == 1.0 {
        field.omit();
        return Value::Null;
    }

    // Marathon begins an update by stopping the instances above the minimum.
    let (order, count) = match instances - (instances * healthy).ceil() {
        stopped @ 1.0.. => ("stop-first", stopped as u32),
        _ => ("start-first", ((instances * extra) as u32).max(1)),
    };

    field.note(format!("becomes {order} for {count} at a time; adjust `parallelism` when you scale"));
    json!({ "order": order, "parallelism": count })
}

/// Returns the alternatives of a regular expression, if all are plain texts.
fn literals(pattern: &str) -> Option<Vec<String>> {
    let pattern = pattern.trim_start_matches('^').trim_end_matches('$');
    let pattern = pattern.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).unwrap_or(pattern);

    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.:/".contains(letter);
    let literal = |text: &str| (!text.is_empty() && text.chars().all(is_plain)).then(|| text.to_owned());
    pattern.replace("\\.", ".").split('|').map(literal).collect()
}

fn check_addresses(field: &Field) {
    let text = field.value.as_str().unwrap_or_default();
    if [".marathon.mesos", "leader.mesos", "master.mesos", ".thisdcos.directory"]
        .iter()
        .any(|domain| text.contains(domain))
    {
        field.note("names of Mesos-DNS and DC/OS do not resolve; on the bridge, use the name of the service and its container port");
    }
}
