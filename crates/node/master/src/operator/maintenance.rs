//! Plans, starts and ends the maintenance of machines.

use std::collections::BTreeSet;

use mesarch_state::{
    Command,
    command::{Machines, SetSchedule, Window},
    model::MachineId,
    outcome::OperatorError,
};
use mesarch_types::{Unavailability, acl::Action, id::valid_host_name};

use super::{
    ApiError, Operator,
    validation::{ENTRIES_MAX, check_count, check_unique, invalid},
};
use crate::replica::clock::wall_now;

impl Operator<'_> {
    /// Replaces the maintenance schedule.
    pub(crate) async fn set_schedule(&self, schedule: SetSchedule) -> Result<(), ApiError> {
        // Replacements do not depend on each other, so they can share a commit.
        let _editing = self.server.schedule_edit.read().await;
        self.store_schedule(schedule).await
    }

    async fn store_schedule(&self, schedule: SetSchedule) -> Result<(), ApiError> {
        let known = self.server.newest();
        let known: BTreeSet<_> =
            known.state.schedule().iter().filter_map(|window| window.machines.first()).collect();
        let ended = schedule
            .windows
            .iter()
            .filter(|window| has_ended(window))
            .filter_map(|window| window.machines.first());
        let ended = ended.into_iter().find(|machine| !known.contains(machine)).cloned();

        self.commit(Command::SetSchedule(schedule)).await?;
        // Mesos accepts such a window.
        if let Some(machine) = ended {
            tracing::warn!(%machine, "a new maintenance window ends in the past");
        }
        Ok(())
    }

    /// Adds a window to the schedule. Its machines must not be in another window.
    pub(crate) async fn add_window(&self, window: Window) -> Result<(), ApiError> {
        self.edit_schedule(|windows| add(windows, window)).await
    }

    /// Removes hosts from their windows, and adds them to a new one if there is an `unavailability`.
    pub(crate) async fn reschedule(
        &self,
        hosts: &[String],
        unavailability: Option<Unavailability>,
    ) -> Result<(), ApiError> {
        self.edit_schedule(|windows| {
            check_count("hosts", hosts.len(), ENTRIES_MAX)?;
            if hosts.is_empty() || !hosts.iter().all(|host| valid_host_name(host)) {
                return Err(invalid("hosts: must be host names or IP addresses, at least one").into());
            }

            let hosts: BTreeSet<String> = hosts.iter().map(|host| host.to_lowercase()).collect();
            let is_named =
                |machine: &mut MachineId| hosts.contains(&*machine.hostname) || hosts.contains(&*machine.ip);
            let mut machines: Vec<_> =
                windows.iter_mut().flat_map(|window| window.machines.extract_if(.., is_named)).collect();
            windows.retain(|window| !window.machines.is_empty());

            let known: BTreeSet<_> =
                machines.iter().flat_map(|machine| [machine.hostname.clone(), machine.ip.clone()]).collect();
            let new = hosts.iter().filter(|host| !known.contains(host.as_str()));
            machines.extend(new.map(|host| MachineId { hostname: host.as_str().into(), ip: "".into() }));

            let Some(unavailability) = unavailability else { return Ok(()) };
            add(windows, Window { machines, unavailability })
        })
        .await
    }

    /// Removes machines from the schedule.
    pub(crate) async fn cancel_maintenance(&self, machines: Machines) -> Result<(), ApiError> {
        self.edit_schedule(|windows| {
            let mut remaining: BTreeSet<_> = machines.machines.into_iter().collect();
            for window in windows.iter_mut() {
                window.machines.retain(|machine| !remaining.remove(machine));
            }
            windows.retain(|window| !window.machines.is_empty());

            match remaining.pop_first() {
                Some(machine) => Err(ApiError::FailedPrecondition(OperatorError::NotScheduled(machine))),
                None => Ok(()),
            }
        })
        .await
    }

    /// Replaces the schedule by a changed copy. All changes of the schedule take the lock, so none is
    /// overwritten.
    async fn edit_schedule(
        &self,
        edit: impl FnOnce(&mut Vec<Window>) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        // Check the permission first, because the errors of `edit` reveal scheduled machines.
        self.context.caller.permissions.check(Action::UpdateSchedule, None)?;

        let _editing = self.server.schedule_edit.write().await;
        let mut windows = self.server.newest().state.schedule().to_vec();
        edit(&mut windows)?;
        self.store_schedule(SetSchedule { windows }).await
    }

    /// Starts the maintenance of scheduled machines.
    pub(crate) async fn start_maintenance(&self, machines: Machines) -> Result<(), ApiError> {
        self.commit(Command::StartMaintenance(machines)).await.map(drop)
    }

    /// Ends the maintenance of machines.
    pub(crate) async fn stop_maintenance(&self, machines: Machines) -> Result<(), ApiError> {
        let _editing = self.server.schedule_edit.write().await;
        self.commit(Command::StopMaintenance(machines)).await.map(drop)
    }
}

fn add(windows: &mut Vec<Window>, window: Window) -> Result<(), ApiError> {
    check_count("machines", window.machines.len(), ENTRIES_MAX)?;
    if window.unavailability.duration_ns.is_some_and(|duration| duration < 0) {
        return Err(invalid("duration: must not be negative").into());
    }
    if has_ended(&window) {
        return Err(
            invalid("the window ends in the past; check its start, its duration and the time zone").into()
        );
    }

    let scheduled: BTreeSet<_> = windows.iter().flat_map(|window| &window.machines).collect();
    if let Some(machine) = window.machines.iter().find(|machine| scheduled.contains(machine)) {
        return Err(ApiError::Conflict(format!("{machine} already has a window; cancel that one first")));
    }

    windows.push(window);
    let names: Vec<String> =
        windows.iter().flat_map(|window| &window.machines).map(ToString::to_string).collect();
    check_count("schedule", names.len(), ENTRIES_MAX)?;
    Ok(check_unique("schedule", names.iter().map(String::as_str))?)
}

fn has_ended(window: &Window) -> bool {
    let Unavailability { start_ns, duration_ns } = window.unavailability;
    duration_ns
        .is_some_and(|duration| start_ns.saturating_add(duration) / 1_000_000 < wall_now().0.cast_signed())
}
