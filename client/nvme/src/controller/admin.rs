//! The admin queue of an I/O controller or a discovery controller: properties, features, keep-alive
//! and events.

use std::collections::VecDeque;

use super::discovery::Directory;
use super::logs::{self, Logs};
use super::{Identity, Namespace, identify};
use crate::command::{Command, Completion, Status, Submission, fabrics};
use crate::limits::{
    DISCOVERY_KEEP_ALIVE_MS, MAX_EVENT_REQUESTS, MAX_IO_QUEUES, MAX_QUEUE_ENTRIES,
};

pub(super) const GET_LOG_PAGE: u8 = 0x02;
pub(super) const IDENTIFY: u8 = 0x06;
const ABORT: u8 = 0x08;
const SET_FEATURES: u8 = 0x09;
const GET_FEATURES: u8 = 0x0a;
const EVENT_REQUEST: u8 = 0x0c;
const KEEP_ALIVE: u8 = 0x18;
pub(super) const OPCODES: [u8; 7] = [
    GET_LOG_PAGE,
    IDENTIFY,
    ABORT,
    SET_FEATURES,
    GET_FEATURES,
    EVENT_REQUEST,
    KEEP_ALIVE,
];

/// Offsets of the properties.
const CAP: u32 = 0x00;
const VS: u32 = 0x08;
const CC: u32 = 0x14;
const CSTS: u32 = 0x1c;
/// CAP: contiguous queues, a timeout of 15 s, and the NVM command set.
const CAPABILITIES: u64 = (MAX_QUEUE_ENTRIES as u64 - 1) | 1 << 16 | 30 << 24 | 1 << 37;
/// Fields of CC.
const ENABLE: u32 = 1;
const SHUTDOWN: u32 = 3 << 14;

mod feature {
    /// Arbitration, power management, error recovery and write atomicity, which are always 0.
    pub const FIXED: [u8; 4] = [0x01, 0x02, ERROR_RECOVERY, 0x0a];
    pub const TEMPERATURE_THRESHOLD: u8 = 0x04;
    pub const ERROR_RECOVERY: u8 = 0x05;
    pub const WRITE_CACHE: u8 = 0x06;
    pub const QUEUES: u8 = 0x07;
    pub const EVENTS: u8 = 0x0b;
    pub const KEEP_ALIVE: u8 = 0x0f;
    pub const HOST_ID: u8 = 0x81;
    pub const NOTIFICATION_MASK: u8 = 0x82;
    pub const PERSISTENCE: u8 = 0x83;

    /// The answer to the selector "supported capabilities". No feature is saveable.
    pub fn capabilities(id: u8) -> u64 {
        let is_per_namespace = matches!(id, ERROR_RECOVERY | NOTIFICATION_MASK | PERSISTENCE);
        let is_changeable = matches!(id, QUEUES | EVENTS | KEEP_ALIVE | NOTIFICATION_MASK);
        u64::from(is_per_namespace) << 1 | u64::from(is_changeable) << 2
    }
}

/// An asynchronous event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Ana,
    Namespace,
    Discovery,
    Reservation,
}

impl Event {
    const ALL: [Self; 4] = [
        Self::Ana,
        Self::Namespace,
        Self::Discovery,
        Self::Reservation,
    ];

    /// The bit that enables it in OAES and in the event configuration; 0 if it is always enabled.
    pub(super) const fn enable_bit(self) -> u32 {
        match self {
            Self::Ana => 1 << 11,
            Self::Namespace => 1 << 8,
            Self::Discovery => 1 << 31,
            Self::Reservation => 0,
        }
    }

    /// Its type, its information and its log page.
    fn code(self) -> [u8; 3] {
        match self {
            Self::Ana => [2, 0x03, logs::ANA],
            Self::Namespace => [2, 0x00, logs::CHANGED_NAMESPACES],
            Self::Discovery => [2, 0xf0, logs::DISCOVERY],
            Self::Reservation => [6, 0x00, logs::RESERVATION],
        }
    }
}

/// Which value of a feature a command selects.
#[derive(Clone, Copy)]
enum Select {
    Current,
    Default,
}

#[derive(Clone, Copy, Default)]
struct EventState {
    is_pending: bool,
    /// It was reported, and the host has not read its log page since.
    is_masked: bool,
}

pub(crate) struct Admin {
    identity: Identity,
    /// `None` for a discovery controller.
    namespace: Option<Namespace>,
    pub(super) logs: Logs,
    /// CC.
    configuration: u32,
    enabled_events: u32,
    /// KATO. Its default is in `identity`.
    keep_alive_ms: u32,
    events: [EventState; Event::ALL.len()],
    /// The ids of the Asynchronous Event Requests.
    requests: VecDeque<u16>,
    heard_at: u64,
}

impl Admin {
    pub(crate) fn new(identity: Identity, namespace: Option<Namespace>, now: u64) -> Self {
        Self {
            keep_alive_ms: identity.keep_alive_ms,
            identity,
            namespace,
            logs: Logs::default(),
            configuration: 0,
            enabled_events: 0,
            events: Default::default(),
            requests: VecDeque::new(),
            heard_at: now,
        }
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(super) fn namespace(&self) -> Option<Namespace> {
        self.namespace
    }

    pub(super) fn is_ready(&self) -> bool {
        self.configuration & (ENABLE | SHUTDOWN) == ENABLE
    }

    pub(super) fn is_shut_down(&self) -> bool {
        self.configuration & SHUTDOWN != 0
    }

    pub(crate) fn heard(&mut self, now: u64) {
        self.heard_at = now;
    }

    /// When the controller ends unless its host is heard. Any traffic counts, so the limit is twice
    /// the timeout.
    pub(crate) fn expires_at(&self) -> Option<u64> {
        let timeout_ms = match (self.keep_alive_ms, self.namespace) {
            (0, Some(_)) => return None,
            (0, None) => DISCOVERY_KEEP_ALIVE_MS,
            (ms, Some(_)) => ms,
            (ms, None) => ms.min(DISCOVERY_KEEP_ALIVE_MS),
        };
        Some(
            self.heard_at
                + 2 * u64::from(timeout_ms).next_multiple_of(identify::KEEP_ALIVE_STEP_MS),
        )
    }

    // A host that has not enabled the controller yet has seen nothing that could change.
    pub(super) fn raise(&mut self, event: Event) {
        self.events[event as usize].is_pending |= self.configuration & ENABLE != 0;
    }

    pub(super) fn set_optimised(&mut self, is_optimised: bool) {
        if self.logs.set_optimised(is_optimised) {
            self.raise(Event::Ana);
        }
    }

    pub(super) fn describe(&mut self, namespace: Namespace) {
        if self.namespace.replace(namespace) != Some(namespace) {
            self.ask_for_scan();
        }
    }

    pub(super) fn ask_for_scan(&mut self) {
        self.logs.is_namespace_changed = true;
        self.raise(Event::Namespace);
    }

    /// Replaces a discovery controller's log.
    pub(crate) fn list(&mut self, directory: Directory) {
        if self.logs.set_directory(directory) {
            self.raise(Event::Discovery);
        }
    }

    /// The completion of an Asynchronous Event Request, if an event is due.
    pub(crate) fn next_event(&mut self) -> Option<Completion> {
        let event = Event::ALL.into_iter().find(|event| {
            let EventState {
                is_pending,
                is_masked,
            } = self.events[*event as usize];
            is_pending
                && !is_masked
                && self.enabled_events & event.enable_bit() == event.enable_bit()
        })?;
        let id = self.requests.pop_front()?;
        self.events[event as usize] = EventState {
            is_pending: false,
            is_masked: true,
        };
        let [kind, information, page] = event.code();
        Some(Completion::with_result(
            id,
            u32::from_le_bytes([kind, information, page, 0]).into(),
        ))
    }

    /// Runs a command. Returns `None` for an Asynchronous Event Request that now waits.
    pub(crate) fn execute(&mut self, submission: &Submission) -> Option<Completion> {
        let command = &submission.command;
        let id = command.id();
        let with_result = |result| Completion::with_result(id, result);
        let with_page = |page| Completion::with_page(command, page);
        let completion = match (command.fabrics(), command.opcode()) {
            (Some(fabrics::PROPERTY_GET), _) => self.get_property(command).map(with_result),
            (Some(fabrics::PROPERTY_SET), _) => self.set_property(command).map(with_result),
            (Some(fabrics::CONNECT), _) => Err(Status::SEQUENCE_ERROR),
            (Some(_), _) => Err(Status::INVALID_OPCODE),
            (None, KEEP_ALIVE) => Ok(with_result(0)),
            _ if !self.is_ready() => Err(Status::SEQUENCE_ERROR),
            (None, IDENTIFY) => {
                identify::page(command, &self.identity, self.namespace.as_ref()).map(with_page)
            }
            (None, GET_LOG_PAGE) => self.get_log(command).map(with_page),
            (None, GET_FEATURES) => self.get_feature(command),
            (None, SET_FEATURES) => self.set_feature(command).map(with_result),
            // Bit 0: the command was not aborted. A command that may have an effect runs to
            // completion anyway (R4).
            (None, ABORT) => Ok(with_result(1)),
            (None, EVENT_REQUEST) if self.requests.len() >= MAX_EVENT_REQUESTS => {
                Err(Status::TOO_MANY_EVENT_REQUESTS)
            }
            (None, EVENT_REQUEST) => {
                self.requests.push_back(id);
                return None;
            }
            _ => Err(Status::INVALID_OPCODE),
        };
        Some(completion.unwrap_or_else(|status| Completion::new(id, status)))
    }

    fn get_property(&self, command: &Command) -> Result<u64, Status> {
        let is_wide = command.0[40] & 7 == 1;
        let shutdown_complete = if self.configuration & SHUTDOWN == 0 {
            0
        } else {
            2 << 2
        };
        match (command.dword(11), is_wide) {
            (CAP, true) => Ok(CAPABILITIES),
            (VS, false) => Ok(identify::VERSION.into()),
            (CC, false) => Ok(self.configuration.into()),
            (CSTS, false) => Ok((self.configuration & ENABLE | shutdown_complete).into()),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    fn set_property(&mut self, command: &Command) -> Result<u64, Status> {
        if command.dword(11) != CC || command.0[40] & 7 != 0 {
            return Err(Status::INVALID_FIELD);
        }
        self.configuration = command.dword(12);
        Ok(0)
    }

    fn get_log(&mut self, command: &Command) -> Result<Vec<u8>, Status> {
        let page = self.logs.read(command, self.namespace.is_none())?;
        let retains_event = command.dword(10) & 1 << 15 != 0;
        if let Some(event) = Event::ALL
            .into_iter()
            .find(|event| event.code()[2] == command.0[40] && !retains_event)
        {
            let is_pending = event == Event::Reservation && self.logs.has_notifications();
            self.events[event as usize] = EventState {
                is_pending,
                is_masked: false,
            };
        }
        Ok(page)
    }

    fn get_feature(&self, command: &Command) -> Result<Completion, Status> {
        let id = command.0[40];
        let selector = command.0[41] & 7;
        // Without a saved value, the selector "saved" means the default.
        let which = if selector == 0 {
            Select::Current
        } else {
            Select::Default
        };
        let value = self.feature(command, which)?;
        match selector {
            0..=2 if id != feature::HOST_ID => {
                Ok(Completion::with_result(command.id(), value.into()))
            }
            0..=2 if command.dword(11) & 1 == 1 => {
                Ok(Completion::with_page(command, self.identity.host_id.into()))
            }
            3 => {
                // A host may have provided a buffer for the feature's data, and rejects a short
                // transfer.
                let completion = if command.transfer_bytes() == 0 {
                    Completion::new(command.id(), Status::SUCCESS)
                } else {
                    Completion::with_page(command, Vec::new())
                };
                Ok(Completion {
                    result: feature::capabilities(id),
                    ..completion
                })
            }
            _ => Err(Status::INVALID_FIELD),
        }
    }

    /// The current or the default value of the feature that the command names.
    fn feature(&self, command: &Command, which: Select) -> Result<u32, Status> {
        let select = |current: u32, default: u32| match which {
            Select::Current => current,
            Select::Default => default,
        };
        Ok(match (command.0[40], &self.namespace) {
            (feature::EVENTS, _) => select(self.enabled_events, 0),
            (feature::KEEP_ALIVE, _) => select(self.keep_alive_ms, self.identity.keep_alive_ms),
            (_, None) => return Err(Status::INVALID_FIELD),
            (feature::WRITE_CACHE, Some(namespace)) => namespace.write_cache.into(),
            (feature::QUEUES, _) => u32::from(MAX_IO_QUEUES - 1) * 0x1_0001,
            // TMPSEL and THSEL select the composite temperature's upper threshold. The others
            // are 0.
            (feature::TEMPERATURE_THRESHOLD, _) if command.0[46] & 0x3f == 0 => {
                identify::WARNING_KELVIN.into()
            }
            (feature::TEMPERATURE_THRESHOLD | feature::HOST_ID, _) => 0,
            (feature::NOTIFICATION_MASK, _) => select(self.logs.notification_mask, 0),
            (feature::PERSISTENCE, _) => 1,
            (id, _) if feature::FIXED.contains(&id) => 0,
            _ => return Err(Status::INVALID_FIELD),
        })
    }

    fn set_feature(&mut self, command: &Command) -> Result<u64, Status> {
        let value = command.dword(11);
        if command.dword(10) >> 31 == 1 {
            return Err(Status::NOT_SAVEABLE);
        }
        match (command.0[40], self.namespace.is_some()) {
            (feature::EVENTS, _) => self.enabled_events = value,
            (feature::KEEP_ALIVE, _) => self.keep_alive_ms = value,
            (feature::NOTIFICATION_MASK, true) => self.logs.notification_mask = value,
            (feature::HOST_ID, true) => return Err(Status::SEQUENCE_ERROR),
            (feature::QUEUES, true)
                if command.word(44) == u16::MAX || command.word(46) == u16::MAX =>
            {
                return Err(Status::INVALID_FIELD);
            }
            (feature::QUEUES, true) => {
                return self.feature(command, Select::Current).map(u64::from);
            }
            _ if self.feature(command, Select::Current)? != value => {
                return Err(Status::NOT_CHANGEABLE);
            }
            _ => {}
        }
        Ok(0)
    }
}
