//! Codec for the messages of streams, with small buffers.
//!
//! Tens of thousands of links and watches stay open for as long as their agents run, and most are idle. With
//! this codec, each uses a few hundred bytes for buffers instead of 16 KB with tonic's default codec.

use std::marker::PhantomData;

use prost::Message;
use tonic::{
    Status,
    codec::{BufferSettings, Codec, EncodeBuf, Encoder},
};
use tonic_prost::ProstDecoder;

/// Initial size of a buffer, in bytes.
const BUFFER_BYTES: usize = 256;
/// Size up to which waiting messages are sent together, in bytes. The limit is low because a stream keeps the
/// largest buffer that it has ever used.
const TOGETHER_BYTES: usize = 4096;

fn settings() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, TOGETHER_BYTES)
}

/// Codec that encodes `T` and decodes `U`.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreallocatingCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for PreallocatingCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for PreallocatingCodec<T, U>
where
    T: Message + 'static,
    U: Message + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = LeanEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        LeanEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(settings())
    }
}

/// Encodes messages. Reserves the exact space for a message before encoding.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeanEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for LeanEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(message.encoded_len());
        message.encode(out).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}
