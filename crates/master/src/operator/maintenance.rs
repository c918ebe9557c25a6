//! Plans, starts and ends the maintenance of machines.

use std::collections::BTreeSet;

use mesarch_state::{
    Command,
    command::{Machines, SetSchedule, Window},
    outcome::OperatorError,
};
use mesarch_types::acl::Action;

use super::{
    ApiError, Operator,
    validation::{ENTRIES_MAX, check_count, check_unique},
};

impl Operator<'_> {
    /// Replaces the maintenance schedule.
    pub(crate) async fn set_schedule(&self, schedule: SetSchedule) -> Result<(), ApiError> {
        self.commit(Command::SetSchedule(schedule)).await.map(drop)
    }

    /// Adds a window to the schedule. Its machines must not be in another window.
    pub(crate) async fn add_window(&self, window: Window) -> Result<(), ApiError> {
        self.edit_schedule(|windows| {
            check_count("machines", window.machines.len(), ENTRIES_MAX)?;
            let scheduled: BTreeSet<_> = windows.iter().flat_map(|window| &window.machines).collect();
            if let Some(machine) = window.machines.iter().find(|machine| scheduled.contains(machine)) {
                return Err(ApiError::Conflict(format!(
                    "{machine} already has a window; cancel that one first"
                )));
            }
            windows.push(window);
            let all = windows.iter().flat_map(|window| &window.machines);
            let names: Vec<String> = all.map(ToString::to_string).collect();
            check_count("schedule", names.len(), ENTRIES_MAX)?;
            Ok(check_unique("schedule", names.iter().map(String::as_str))?)
        })
        .await
    }

    /// Removes machines from the schedule.
    pub(crate) async fn cancel_maintenance(&self, machines: Machines) -> Result<(), ApiError> {
        self.edit_schedule(|windows| {
            let mut remaining = BTreeSet::from_iter(machines.machines);
            windows
                .iter_mut()
                .for_each(|window| window.machines.retain(|machine| !remaining.remove(machine)));
            windows.retain(|window| !window.machines.is_empty());
            remaining
                .pop_first()
                .map_or(Ok(()), |machine| Err(ApiError::Denied(OperatorError::NotScheduled(machine))))
        })
        .await
    }

    /// Replaces the schedule by a changed copy. Edits do not overwrite each other, but a concurrent
    /// [`set_schedule`](Self::set_schedule) can be lost.
    async fn edit_schedule(
        &self,
        edit: impl FnOnce(&mut Vec<Window>) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        // The errors of `edit` tell which machines are scheduled.
        self.context.caller.permissions.check(Action::UpdateSchedule, None)?;
        let _editing = self.server.schedule_edit.lock().await;
        let mut windows = self.server.newest().state.schedule().to_vec();
        edit(&mut windows)?;
        self.set_schedule(SetSchedule { windows }).await
    }

    /// Starts the maintenance of scheduled machines.
    pub(crate) async fn start_maintenance(&self, machines: Machines) -> Result<(), ApiError> {
        self.commit(Command::StartMaintenance(machines)).await.map(drop)
    }

    /// Ends the maintenance of machines.
    pub(crate) async fn stop_maintenance(&self, machines: Machines) -> Result<(), ApiError> {
        self.commit(Command::StopMaintenance(machines)).await.map(drop)
    }
}
