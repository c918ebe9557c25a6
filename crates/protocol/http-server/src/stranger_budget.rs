//! A memory limit that the connections of strangers share.
//!
//! A connection pays for input before the server parses it. Nothing is refunded until the connection closes
//! or proves an identity, because the server cannot see when its libraries free a buffer. At the limit the
//! oldest connection is evicted, and the new input waits until that connection is gone. A busy server would
//! otherwise parse input faster than it closes connections.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::sync::{CancellationToken, PollSemaphore};

use crate::input_cost::InputCost;

/// Limits the number of connections, and the bytes that they are charged together.
#[derive(Debug)]
pub(crate) struct Budget {
    connections_max: usize,
    bytes_max: usize,
    /// One permit for each byte. An evicted connection keeps its permits until it is gone.
    free_bytes: Arc<Semaphore>,
    open: Mutex<Open>,
}

/// The connections that are not evicted.
#[derive(Debug, Default)]
struct Open {
    by_age: BTreeMap<u64, Entry>,
    /// Sum of [`Entry::bytes`].
    bytes: usize,
    next: u64,
}

#[derive(Debug)]
struct Entry {
    evicted: CancellationToken,
    bytes: usize,
}

impl Open {
    fn insert(&mut self, evicted: CancellationToken) -> u64 {
        self.next += 1;
        self.by_age.insert(self.next, Entry { evicted, bytes: 0 });
        self.next
    }

    fn remove(&mut self, number: u64) -> Option<Entry> {
        self.by_age.remove(&number).inspect(|entry| self.bytes -= entry.bytes)
    }

    fn evict_oldest(&mut self) {
        let oldest = self.by_age.first_key_value().map(|(number, _)| *number);
        oldest.and_then(|number| self.remove(number)).inspect(|entry| entry.evicted.cancel());
    }
}

impl Budget {
    pub(crate) fn new(connections_max: usize, bytes_max: usize) -> Arc<Self> {
        let free_bytes = Arc::new(Semaphore::new(bytes_max));
        Arc::new(Self { connections_max, bytes_max, free_bytes, open: Mutex::default() })
    }

    /// Creates the account of a connection. Its age begins with its first charge.
    pub(crate) fn account(self: &Arc<Self>, evicted: CancellationToken) -> Arc<Account> {
        Arc::new(Account {
            budget: self.clone(),
            evicted,
            number: OnceLock::new(),
            held: Mutex::default(),
            is_closed: AtomicBool::new(false),
        })
    }
}

/// The share of one connection in a [`Budget`].
#[derive(Debug)]
pub(crate) struct Account {
    budget: Arc<Budget>,
    evicted: CancellationToken,
    /// The key in [`Open::by_age`].
    number: OnceLock<u64>,
    held: Mutex<Option<OwnedSemaphorePermit>>,
    is_closed: AtomicBool,
}

impl Account {
    /// Adds bytes, and evicts the oldest connections while a limit is exceeded. That can include this
    /// connection.
    pub(crate) fn charge(&self, bytes: usize) {
        let mut open = self.budget.open.lock();
        if self.is_closed() {
            return;
        }

        let number = self.number.get_or_init(|| open.insert(self.evicted.clone()));
        let Some(entry) = open.by_age.get_mut(number) else { return };
        entry.bytes += bytes;
        open.bytes += bytes;

        while open.bytes > self.budget.bytes_max || open.by_age.len() > self.budget.connections_max {
            open.evict_oldest();
        }
    }

    /// Refunds all charges, and exempts the connection from further ones.
    pub(crate) fn close(&self) {
        if self.is_closed() {
            return;
        }

        let mut open = self.budget.open.lock();
        self.is_closed.store(true, Ordering::Relaxed);
        if let Some(number) = self.number.get() {
            open.remove(*number);
        }
        *self.held.lock() = None;
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    fn hold(&self, permit: OwnedSemaphorePermit) {
        match &mut *self.held.lock() {
            _ if self.is_closed() => {}
            Some(held) => held.merge(permit),
            empty => *empty = Some(permit),
        }
    }
}

/// A stream that passes input on only after its cost is paid.
pub(crate) struct ChargedStream<S> {
    stream: S,
    /// `None` if the client is no stranger.
    payer: Option<Box<Payer>>,
}

struct Payer {
    account: Arc<Account>,
    cost: InputCost,
    free_bytes: PollSemaphore,
    /// Input that is not passed on yet.
    input: Bytes,
    /// Number of permits that `input` still needs.
    debt: u32,
}

impl<S> ChargedStream<S> {
    pub(crate) fn new(stream: S, account: Option<Arc<Account>>, cost: InputCost) -> Self {
        let payer = account.map(|account| {
            let free_bytes = PollSemaphore::new(account.budget.free_bytes.clone());
            Box::new(Payer { account, cost, free_bytes, input: Bytes::new(), debt: 0 })
        });
        Self { stream, payer }
    }
}

impl Payer {
    fn receive(&mut self, input: &[u8]) {
        let cost = self.cost.of(input);
        self.account.charge(cost);
        self.debt = u32::try_from(cost).unwrap_or(u32::MAX);
        self.input = Bytes::copy_from_slice(input);
    }

    fn poll_pay(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.account.evicted.is_cancelled() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        if self.debt > 0 && !self.account.is_closed() {
            let permit = ready!(self.free_bytes.poll_acquire_many(context, self.debt));
            self.account.hold(permit.ok_or(io::ErrorKind::ConnectionAborted)?);
            self.debt = 0;
        }

        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ChargedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, payer } = self.get_mut();
        payer.take_if(|payer| payer.input.is_empty() && payer.account.is_closed());
        let Some(payer) = payer else { return Pin::new(stream).poll_read(context, buffer) };

        if payer.input.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(stream).poll_read(context, buffer))?;
            payer.receive(&buffer.filled()[start..]);
            buffer.set_filled(start);
        }

        ready!(payer.poll_pay(context))?;
        let count = payer.input.len().min(buffer.remaining());
        buffer.put_slice(&payer.input.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ChargedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::AsyncReadExt;

    use super::*;

    fn is_evicted(accounts: &[Arc<Account>]) -> Vec<bool> {
        accounts.iter().map(|account| account.evicted.is_cancelled()).collect()
    }

    #[test]
    fn the_oldest_open_account_is_evicted_at_the_limit_of_bytes() {
        let budget = Budget::new(100, 10);
        let accounts = [(); 4].map(|()| budget.account(CancellationToken::new()));
        accounts[0].close();
        for account in &accounts {
            account.charge(5);
        }
        assert_eq!(is_evicted(&accounts), [false, true, false, false]);
        for account in &accounts {
            account.close();
        }
        assert_eq!(budget.open.lock().bytes, 0);
    }

    #[tokio::test]
    async fn input_waits_until_the_evicted_connection_is_gone() {
        let budget = Budget::new(100, 10);
        let accounts = [(); 2].map(|()| budget.account(CancellationToken::new()));
        let [mut older, mut newer] = accounts
            .clone()
            .map(|account| ChargedStream::new(&b"12345678"[..], Some(account), InputCost::Received));
        let mut buffer = [0; 8];
        older.read_exact(&mut buffer[..6]).await.unwrap();
        assert!(newer.read_exact(&mut buffer).now_or_never().is_none());
        assert_eq!(is_evicted(&accounts), [true, false]);
        older.read_u8().await.unwrap_err();
        accounts[0].close();
        newer.read_exact(&mut buffer).await.unwrap();
        assert_eq!(&buffer, b"12345678");
    }
}
