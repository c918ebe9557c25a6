//! A proxy in front of a master that can block its connections. Blocked connections stay open but carry no
//! data, as after a network partition.

use std::net::SocketAddr;

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
};

use crate::master::Master;

pub(crate) struct Cable {
    stuck: watch::Sender<()>,
}

impl Cable {
    /// Starts a proxy and changes the master's address to the proxy's address.
    pub(crate) async fn before(master: &mut Master) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let behind = std::mem::replace(&mut master.address, listener.local_addr().unwrap());
        let stuck = watch::Sender::new(());
        tokio::spawn(carry(listener, behind, stuck.clone()));
        Self { stuck }
    }

    /// Blocks all existing connections. New connections work.
    pub(crate) fn get_stuck(&self) {
        self.stuck.send_replace(());
    }
}

async fn carry(listener: TcpListener, to: SocketAddr, stuck: watch::Sender<()>) {
    while let Ok((mut near, _)) = listener.accept().await {
        let mut stuck = stuck.subscribe();
        tokio::spawn(async move {
            let mut far = TcpStream::connect(to).await.unwrap();
            tokio::select! {
                _ = copy_bidirectional(&mut near, &mut far) => return,
                _ = stuck.changed() => {}
            }
            // Keep the connection open until the test ends.
            std::future::pending::<()>().await;
        });
    }
}
