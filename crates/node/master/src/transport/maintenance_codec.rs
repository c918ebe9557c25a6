//! Validates maintenance schedules and machines, and converts them from messages.

use std::{collections::BTreeSet, net::Ipv4Addr};

use mesarch_proto::mesos::v1::{
    self,
    maintenance::{Schedule, Window as WindowInfo},
};
use mesarch_state::{
    command::{Machines, SetSchedule, Window},
    model::MachineId,
};
use mesarch_types::Unavailability;

use crate::operator::{
    Invalid,
    validation::{ENTRIES_MAX, check_count, invalid},
};

/// Converts a maintenance schedule. An empty schedule removes all windows.
pub(crate) fn schedule(schedule: &Schedule) -> Result<SetSchedule, Invalid> {
    let count: usize = schedule.windows.iter().map(|window| window.machine_ids.len()).sum();
    if count > ENTRIES_MAX {
        return Err(invalid(format!("machine_ids: {count} machines exceed the limit of {ENTRIES_MAX}")));
    }

    let mut seen = BTreeSet::new();
    let windows = schedule.windows.iter().map(|info| window(info, &mut seen));
    let windows = windows.collect::<Result<_, Invalid>>()?;
    Ok(SetSchedule { windows })
}

fn window(info: &WindowInfo, seen: &mut BTreeSet<MachineId>) -> Result<Window, Invalid> {
    if info.machine_ids.is_empty() {
        return Err(invalid("machine_ids: each window must contain at least one machine"));
    }
    let duration_ns = info.unavailability.duration.as_ref().map(|duration| duration.nanoseconds);
    if duration_ns.is_some_and(|duration| duration < 0) {
        return Err(invalid("unavailability.duration: must not be negative"));
    }

    let unavailability = Unavailability { start_ns: info.unavailability.start.nanoseconds, duration_ns };
    let machines = info.machine_ids.iter().map(|info| machine(info, seen)).collect::<Result<_, Invalid>>()?;
    Ok(Window { machines, unavailability })
}

/// Validates a list of machines. Each machine may occur only once.
pub(crate) fn machines(ids: &[v1::MachineId]) -> Result<Machines, Invalid> {
    check_count("machines", ids.len(), ENTRIES_MAX)?;
    let mut seen = BTreeSet::new();
    let machines = ids.iter().map(|info| machine(info, &mut seen)).collect::<Result<_, Invalid>>()?;
    Ok(Machines { machines })
}

fn machine(info: &v1::MachineId, seen: &mut BTreeSet<MachineId>) -> Result<MachineId, Invalid> {
    let hostname = info.hostname().to_lowercase();
    let ip = info.ip();
    if hostname.is_empty() && ip.is_empty() {
        return Err(invalid("machine: needs a hostname or an ip"));
    }
    if !ip.is_empty() && ip.parse::<Ipv4Addr>().is_err() {
        return Err(invalid(format!("machine: {ip:?} is not an IPv4 address")));
    }

    let machine = MachineId { hostname: hostname.into(), ip: ip.into() };
    if !seen.insert(machine.clone()) {
        return Err(invalid(format!("machine: {machine} is named twice")));
    }
    Ok(machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(hostname: &str, ip: &str) -> v1::MachineId {
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        v1::MachineId { hostname: non_empty(hostname), ip: non_empty(ip) }
    }

    fn window_info(machine_ids: Vec<v1::MachineId>, duration: Option<i64>) -> WindowInfo {
        let duration = duration.map(|nanoseconds| v1::DurationInfo { nanoseconds });
        let unavailability = v1::Unavailability { start: v1::TimeInfo { nanoseconds: 1 }, duration };
        WindowInfo { machine_ids, unavailability }
    }

    #[test]
    fn malformed_maintenance_schedules_are_rejected() {
        let check = |windows: Vec<WindowInfo>, expect: Result<(), &str>| {
            let validated = schedule(&Schedule { windows }).map(drop).map_err(|error| error.to_string());
            match expect {
                Ok(()) => assert_eq!(validated, Ok(())),
                Err(part) => assert!(validated.unwrap_err().contains(part), "{part}"),
            }
        };
        check(vec![], Ok(()));
        check(vec![window_info(vec![id("h", "10.0.0.1"), id("h2", "")], Some(0))], Ok(()));
        check(vec![window_info(vec![id("", "10.0.0.1")], None)], Ok(()));
        check(vec![window_info(vec![], None)], Err("at least one machine"));
        check(vec![window_info(vec![id("h", "")], Some(-1))], Err("must not be negative"));
        check(vec![window_info(vec![id("", "")], None)], Err("a hostname or an ip"));
        check(vec![window_info(vec![id("h", "::1")], None)], Err("not an IPv4 address"));
        check(vec![window_info(vec![id("h", ""), id("H", "")], None)], Err("named twice"));
        let twice = vec![window_info(vec![id("h", "")], None), window_info(vec![id("h", "")], None)];
        check(twice, Err("named twice"));
    }

    #[test]
    fn empty_and_duplicate_machine_lists_are_rejected() {
        assert!(machines(&[]).unwrap_err().to_string().contains("must not be empty"));
        assert!(machines(&[id("h", ""), id("H", "")]).unwrap_err().to_string().contains("twice"));
        assert_eq!(machines(&[id("H", "10.0.0.1")]).unwrap().machines[0].to_string(), "h (10.0.0.1)");
    }
}
