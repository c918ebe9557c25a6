//! The arithmetic of room, which shares no code with the allocator.

use std::{
    fmt,
    iter::Sum,
    ops::{Add, Mul, Sub},
};

use mesarch_types::{Quantities, Resources, Scalar, Value};

/// An amount of resources, each in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) cpus: i64,
    pub(super) mem: i64,
    pub(super) gpus: i64,
    pub(super) ports: i64,
}

impl Size {
    pub(super) fn of(quantities: &Quantities) -> Self {
        let amount = |name| quantities.get(name).0;
        Self { cpus: amount("cpus"), mem: amount("mem"), gpus: amount("gpus"), ports: amount("ports") }
    }

    /// The unreserved part of some resources. The checks assume that nobody can use a reservation.
    pub(super) fn unreserved(resources: &Resources) -> Self {
        let mut size = Self::default();
        for resource in resources.iter().filter(|resource| resource.reservations.is_empty()) {
            match (&*resource.name, &resource.value) {
                ("cpus", Value::Scalar(amount)) => size.cpus += amount.0,
                ("mem", Value::Scalar(amount)) => size.mem += amount.0,
                ("gpus", Value::Scalar(amount)) => size.gpus += amount.0,
                ("ports", Value::Ranges(ports)) => size.ports += ports.count().cast_signed() * 1000,
                _ => {}
            }
        }
        size
    }

    fn combine(self, other: Self, operation: impl Fn(i64, i64) -> i64) -> Self {
        Self {
            cpus: operation(self.cpus, other.cpus),
            mem: operation(self.mem, other.mem),
            gpus: operation(self.gpus, other.gpus),
            ports: operation(self.ports, other.ports),
        }
    }

    pub(super) fn max(self, other: Self) -> Self {
        self.combine(other, i64::max)
    }

    pub(super) fn contains(self, other: Self) -> bool {
        self.max(other) == self
    }

    /// Number of tasks of this size that fit into `room`, up to `wanted`.
    pub(super) fn count_in(self, room: Self, wanted: i64) -> i64 {
        (1..=wanted).take_while(|count| room.contains(self * *count)).last().unwrap_or(0)
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, i64::add)
    }
}

/// No amount falls below zero.
impl Sub for Size {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, i64::sub).max(Self::default())
    }
}

impl Mul<i64> for Size {
    type Output = Self;

    fn mul(self, factor: i64) -> Self {
        self.combine(self, |amount, _| amount * factor)
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), Self::add)
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [cpus, mem, gpus, ports] = [self.cpus, self.mem, self.gpus, self.ports].map(Scalar);
        write!(f, "<{cpus} CPUs, {mem} MB, {gpus} GPUs, {ports} ports>")
    }
}

pub(super) fn has_port(resources: &Resources, port: u16) -> bool {
    let mut values = resources.iter().map(|resource| &resource.value);
    values.any(|value| matches!(value, Value::Ranges(ports) if ports.contains_number(port.into())))
}
