//! Draws the users of stacks. Each edits a file and deploys it, without looking at the cluster.

use super::{DATA_PATH, Mount, Mounts, Service, Step, draw::Draw};
use crate::{data::SHARED_PATH, rng::Rng};

const STACKS: [&str; 3] = ["shop", "wiki", "mail"];
const SERVICES: [&str; 3] = ["one", "two", "three"];
const PATHS: [&str; 2] = [DATA_PATH, "/more"];
/// Percentage of the users who change mounts and names, and do not know the rule of consent.
const CARELESS_PERCENT: u64 = 25;

/// The user of one stack.
struct User {
    stack: &'static str,
    role: &'static str,
    file: Vec<Service>,
    is_careless: bool,
}

pub(super) fn users(draw: &mut Draw) {
    for stack in STACKS.into_iter().take(draw.rng.pick(&[0, 1, 1, 1, 2, 2, 3])) {
        let is_careless = draw.rng.chance(CARELESS_PERCENT);
        let mut user = User { stack, role: draw.regular_role(), file: Vec::new(), is_careless };
        for name in SERVICES.into_iter().take(draw.rng.pick(&[1, 1, 2, 3])) {
            let service = user.new_service(&mut draw.rng, name);
            user.file.push(service);
        }

        let first = draw.arrival();
        let deploy = user.deploy(&mut draw.rng);
        draw.push(first, deploy);

        let changes = draw.rng.pick(if is_careless { &[5, 15, 30] } else { &[0, 1, 2, 3, 8] });
        let mut times: Vec<_> = (0..changes).map(|_| draw.time()).filter(|at| *at > first).collect();
        times.sort_unstable();
        for at in times {
            let step = user.change(&mut draw.rng);
            draw.push(at, step);
        }
    }
}

impl User {
    fn new_service(&self, rng: &mut Rng, name: &'static str) -> Service {
        let plain = Service {
            name,
            replicas: 1,
            cpus: rng.pick(&[0.1, 0.5, 1.0, 1.0, 1.0, 1.5, 2.0, 3.0]),
            has_check: rng.chance(30),
            deadline_seconds: rng.chance(20).then_some(30),
            restart_delay_seconds: rng.chance(10).then_some(20),
            grace_seconds: rng.pick(&[None, Some(10), Some(60)]),
            ..Service::default()
        };
        if self.is_careless {
            let mounts = Mounts::from([(rng.pick(&PATHS).to_owned(), self.random_mount(rng))]);
            return Service { cpus: 0.1, mounts, replicas_share_data: rng.chance(20), ..plain };
        }

        let data = |source| Mounts::from([(DATA_PATH.to_owned(), Mount { source, is_writable: true })]);
        match rng.between(0, 100) {
            0..10 => Service { is_global: true, cpus: rng.pick(&[0.1, 0.5]), ..plain },
            10..18 => Service { mounts: data(format!("{}_{name}", self.stack)), ..plain },
            18..22 => Service { mounts: data(format!("/srv/{}-{name}", self.stack)), ..plain },
            22..28 => Service { has_image: true, ..plain },
            28..40 => Service { mounts: data(format!("{SHARED_PATH}/{}-{name}", self.stack)), ..plain },
            _ => Service {
                replicas: rng.pick(&[1, 2, 2, 3, 3, 4]),
                mem: rng.pick(&[0, 0, 0, 1024]),
                gpus: rng.chance(4).into(),
                port: rng.chance(20).then_some(31_007),
                stops_first: rng.chance(20),
                parallelism: rng.chance(25).then_some(2),
                ..plain
            },
        }
    }

    /// There are few sources, so that services often meet on the same data.
    fn random_mount(&self, rng: &mut Rng) -> Mount {
        let number = rng.between(0, 8);
        let source = match number {
            0 => format!("/srv/{}", self.stack),
            1 | 2 => format!("{SHARED_PATH}/{}-{number}", self.stack),
            _ => format!("{}_{number}", self.stack),
        };
        Mount { source, is_writable: rng.chance(90) }
    }

    fn deploy(&self, rng: &mut Rng) -> Step {
        let services = self.file.clone();
        Step::Deploy { stack: self.stack, role: self.role, services, consents: rng.chance(35) }
    }

    fn change(&mut self, rng: &mut Rng) -> Step {
        let stack = self.stack;
        let Service { name: service, has_image, .. } = self.file[rng.index(self.file.len())];
        let consents = rng.chance(35);

        match rng.between(0, 100) {
            0..55 => {
                self.edit(rng);
                self.deploy(rng)
            }
            // Further replicas of an image would each have data of their own.
            55..70 if has_image => Step::Scale { stack, service, replicas: rng.pick(&[0, 1]), consents },
            55..70 => Step::Scale { stack, service, replicas: rng.pick(&[0, 1, 1, 2, 2, 3]), consents },
            70..80 => Step::RollBack { stack, revisions: 1 + rng.index(3), consents },
            80..83 => Step::Stop { stack, service },
            83..88 => Step::Start { stack, service },
            88..91 => Step::Pause { stack },
            91..97 => Step::Resume { stack },
            _ => Step::Remove { name: stack },
        }
    }

    fn edit(&mut self, rng: &mut Rng) {
        if self.is_careless {
            for _ in 0..rng.between(1, 4) {
                self.edit_mounts(rng);
            }
        }

        for service in &mut self.file {
            // A new release also repairs a broken one.
            if service.is_broken || rng.chance(60) {
                service.version += 1;
                service.is_broken = rng.chance(15);
                service.rolls_back = service.version.is_multiple_of(2);
            }
            // Places must grow and shrink.
            if !service.is_global && !self.is_careless && rng.chance(15) {
                service.cpus = rng.pick(&[0.5, 1.0, 2.0]);
            }
        }
    }

    /// Adds, changes, renames or removes one service.
    fn edit_mounts(&mut self, rng: &mut Rng) {
        let name = rng.pick(&SERVICES);
        let path = rng.pick(&PATHS).to_owned();
        let Some(position) = self.file.iter().position(|service| service.name == name) else {
            let service = self.new_service(rng, name);
            return self.file.push(service);
        };

        let mut service = self.file.remove(position);
        match rng.between(0, 100) {
            0..30 => {
                service.mounts.insert(path, self.random_mount(rng));
            }
            30..45 => {
                service.mounts.remove(&path);
            }
            45..52 => service.mounts = swap_paths(&service.mounts),
            52..60 => {
                if let Some(other) = self.file.first_mut() {
                    std::mem::swap(&mut service.mounts, &mut other.mounts);
                }
            }
            60..68 => {
                service.mounts.entry(path).and_modify(|mount| mount.is_writable = !mount.is_writable);
            }
            68..80 => {
                service.replicas = rng.pick(&[1, 1, 2]);
                service.replicas_share_data = rng.chance(if service.replicas > 1 { 60 } else { 20 });
            }
            80..88 if !self.file.is_empty() => return,
            _ => service.name = rng.pick(&SERVICES),
        }

        self.file.retain(|other| other.name != service.name);
        self.file.push(service);
    }
}

fn swap_paths(mounts: &Mounts) -> Mounts {
    let moves = PATHS.into_iter().zip(PATHS.into_iter().rev());
    moves.filter_map(|(from, to)| Some((to.to_owned(), mounts.get(from)?.clone()))).collect()
}
