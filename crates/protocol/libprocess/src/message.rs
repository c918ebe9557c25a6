//! Names and encodes messages.

use mesarch_proto::{
    mesos::internal,
    required::{self, Required},
};

use crate::Pid;

/// A protobuf message that can be the body of a libprocess message.
pub trait Named: prost::Message + Default + Required {
    /// The full protobuf name, as in [`Envelope::name`](crate::Envelope::name).
    const NAME: &'static str;
}

macro_rules! named {
    ($($message:ident),* $(,)?) => {
        $(impl Named for internal::$message {
            const NAME: &'static str = concat!("mesos.internal.", stringify!($message));
        })*
    };
}

named!(
    AuthenticateMessage,
    AuthenticationCompletedMessage,
    AuthenticationFailedMessage,
    AuthenticationMechanismsMessage,
    AuthenticationStartMessage,
    DeactivateFrameworkMessage,
    ExecutorRegisteredMessage,
    ExecutorReregisteredMessage,
    ExecutorToFrameworkMessage,
    ExitedExecutorMessage,
    FrameworkErrorMessage,
    FrameworkRegisteredMessage,
    FrameworkReregisteredMessage,
    FrameworkToExecutorMessage,
    KillTaskMessage,
    LaunchTasksMessage,
    LostSlaveMessage,
    ReconcileTasksMessage,
    ReconnectExecutorMessage,
    RegisterExecutorMessage,
    RegisterFrameworkMessage,
    ReregisterExecutorMessage,
    ReregisterFrameworkMessage,
    RescindResourceOfferMessage,
    ResourceOffersMessage,
    ResourceRequestMessage,
    ReviveOffersMessage,
    RunTaskMessage,
    ShutdownExecutorMessage,
    StatusUpdateAcknowledgementMessage,
    StatusUpdateMessage,
    UnregisterFrameworkMessage,
);

/// An encoded message without a sender and a receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The full protobuf name of the body.
    pub name: &'static str,
    /// The protobuf encoding.
    pub body: Vec<u8>,
}

impl<T: Named> From<T> for Message {
    fn from(message: T) -> Self {
        let mut body = message.encode_to_vec();
        required::complete::<T>(&mut body, 0);
        Self { name: T::NAME, body }
    }
}

impl Message {
    /// Returns the HTTP request that carries this message to the process with the id `to`.
    pub fn to_request(&self, from: &Pid, to: &str) -> Vec<u8> {
        let name = self.name;
        let length = self.body.len();
        let head = format!(
            "POST /{to}/{name} HTTP/1.1\r\nHost: \r\nUser-Agent: libprocess/{from}\r\nLibprocess-From: {from}\r\n\
             Connection: Keep-Alive\r\nContent-Length: {length}\r\n\r\n"
        );
        [head.as_bytes(), &self.body].concat()
    }
}
