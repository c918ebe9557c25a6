//! Divides one offer among tasks.

use super::task::{Size, Task};
use crate::builders::total;
use crate::v1::{Offer, Resource, TaskInfo};

/// Maximum number of tasks in one ACCEPT. The others wait for the next offer.
const LAUNCHES_MAX: usize = 256;
/// Size at which an ACCEPT gets no further task. The masters refuse an oversized call with all its tasks.
const LAUNCH_BYTES_MAX: usize = 1 << 20;
/// Half of the precision of amounts. Subtractions leave smaller errors.
const ROUNDING_ERROR: f64 = 0.0005;

/// The tasks of one ACCEPT, and the resources of the offer that they leave.
pub(super) struct Batch<'a> {
    pub(super) offer: &'a Offer,
    pub(super) tasks: Vec<TaskInfo>,
    bytes: usize,
    free: Vec<Resource>,
    /// The totals of `free`, which are compared with each waiting task.
    room: Size,
}

impl<'a> Batch<'a> {
    pub(super) fn new(offer: &'a Offer) -> Self {
        let free = offer.resources.clone();
        Self { offer, tasks: Vec::new(), bytes: 0, room: room_in(&free), free }
    }

    pub(super) fn is_full(&self) -> bool {
        let has_cpus = self.room.cpus > 2.0 * ROUNDING_ERROR;
        !has_cpus || self.tasks.len() >= LAUNCHES_MAX || self.bytes >= LAUNCH_BYTES_MAX
    }

    pub(super) fn has_room_for(&self, size: Size) -> bool {
        self.room.contains(size)
    }

    /// Returns false if the task does not fit, for example because of its ports.
    pub(super) fn add(&mut self, task: &Task, id: &str) -> bool {
        let Some((allocation, rest)) = task.allocate(&self.free) else { return false };
        self.room = room_in(&rest);
        self.free = rest;
        self.bytes += task.text_bytes();
        self.tasks.push(task.info(id, self.offer, allocation));
        true
    }
}

fn room_in(resources: &[Resource]) -> Size {
    let amount = |name| total(resources, name) + ROUNDING_ERROR;
    Size { cpus: amount("cpus"), mem_mb: amount("mem"), gpus: amount("gpus") as u32 }
}
