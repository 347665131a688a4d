//! A handshake after which rustls hands over the connection's keys.

use std::io;

use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, UnbufferedStatus};
use rustls::{CommonState, Error, InvalidMessage};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::records::{self, HEADER_BYTES, MAX_RECORD_BYTES, Opener, Sealer};

/// The most that is kept of a handshake message which spans records. It is also rustls's limit.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// One side of a handshake. Its configuration must have `enable_secret_extraction`.
pub enum Handshake {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
}

/// Reports an error as tokio-rustls does.
pub(crate) fn invalid(error: Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

impl Handshake {
    /// What the handshake has established, such as the peer's certificates.
    pub fn state(&self) -> &CommonState {
        match self {
            Self::Client(connection) => connection,
            Self::Server(connection) => connection,
        }
    }

    /// Completes the handshake. It reads one record at a time, so that whatever follows stays in
    /// the socket.
    ///
    /// # Errors
    /// As for tokio-rustls. There is no timeout.
    pub async fn run(&mut self, socket: &mut TcpStream) -> io::Result<()> {
        let mut input = Vec::new();
        let mut output = Vec::new();
        loop {
            let is_blocked = self.step(&mut input, &mut output);
            if matches!(is_blocked, Ok(false)) {
                continue;
            }
            if let Err(error) = is_blocked {
                // An alert tells the peer why.
                while self.state().wants_write() && self.step(&mut input, &mut output).is_ok() {}
                let _ = socket.write_all(&output).await;
                return Err(invalid(error));
            }
            socket.write_all(&std::mem::take(&mut output)).await?;
            if !self.state().is_handshaking() {
                return Ok(());
            }
            read_record(socket, &mut input)
                .await
                .map_err(|error| match error.kind() {
                    io::ErrorKind::UnexpectedEof => {
                        io::Error::new(error.kind(), "the peer closed the connection")
                    }
                    _ => error,
                })?;
        }
    }

    /// Returns true if nothing is left to do with `input`.
    fn step(&mut self, input: &mut Vec<u8>, output: &mut Vec<u8>) -> Result<bool, Error> {
        let (used, is_blocked) = match self {
            Self::Client(connection) => follow(connection.process_tls_records(input), output),
            Self::Server(connection) => follow(connection.process_tls_records(input), output),
        };
        input.drain(..used);
        is_blocked
    }

    pub(crate) fn into_records(self) -> Result<(Sealer, Opener), Error> {
        match self {
            Self::Client(connection) => {
                let (secrets, schedule) = connection.dangerous_into_kernel_connection()?;
                records::of_secrets(secrets.tx, secrets.rx, Box::new(schedule))
            }
            Self::Server(connection) => {
                let (secrets, schedule) = connection.dangerous_into_kernel_connection()?;
                records::of_secrets(secrets.tx, secrets.rx, Box::new(schedule))
            }
        }
    }
}

fn follow<Side>(
    status: UnbufferedStatus<'_, '_, Side>,
    output: &mut Vec<u8>,
) -> (usize, Result<bool, Error>) {
    let is_blocked = status.state.and_then(|state| match state {
        ConnectionState::EncodeTlsData(data) => encode(data, output).map(|()| false),
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok(false)
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Ok(true),
        _ => Err(Error::HandshakeNotComplete),
    });
    (status.discard, is_blocked)
}

fn encode<Side>(mut data: EncodeTlsData<'_, Side>, output: &mut Vec<u8>) -> Result<(), Error> {
    let start = output.len();
    if let Err(EncodeError::InsufficientSize(needed)) = data.encode(&mut []) {
        output.resize(start + needed.required_size, 0);
        data.encode(&mut output[start..])
            .map_err(|error| Error::General(error.to_string()))?;
    }
    Ok(())
}

async fn read_record(socket: &mut TcpStream, input: &mut Vec<u8>) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    socket.read_exact(&mut header).await?;
    let start = input.len();
    let bytes = records::record_bytes(&header);
    // Another protocol's answer must not be taken for the start of a long record.
    if !(20..=23).contains(&header[0]) || header[1] != 3 {
        return Err(invalid(InvalidMessage::InvalidContentType.into()));
    }
    if bytes > MAX_RECORD_BYTES || start > MAX_MESSAGE_BYTES {
        return Err(invalid(InvalidMessage::MessageTooLarge.into()));
    }
    input.extend_from_slice(&header);
    input.resize(start + bytes, 0);
    socket
        .read_exact(&mut input[start + HEADER_BYTES..])
        .await
        .map(drop)
}
