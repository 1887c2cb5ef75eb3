//! A Rust worker that uses only tq's .proto file. It needs protoc: `cargo run -- HOST:PORT`
//!
//! It serves the task types `upper` and `double`, and reconnects after a broker restart.

use std::{collections::BTreeMap, error::Error, time::Duration};

use tokio::{sync::mpsc, time};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

use pb::{Delivery, Heartbeat, Lease, Register, Settlement, WorkRequest};
use pb::{settlement::Cause, task_queue_client::TaskQueueClient};

pub mod pb {
    tonic::include_proto!("taskqueue.v1");
}

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const CAPACITY: u32 = 100;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const BACK_OFF: Duration = Duration::from_millis(200);
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// A slow handler would need its own task.
fn handle(task_type: &str, payload: &[u8]) -> Result<Vec<u8>> {
    if task_type == "upper" {
        return Ok(payload.to_ascii_uppercase());
    }
    let number: i32 = std::str::from_utf8(payload)?.parse()?;
    Ok((2 * i64::from(number)).to_string().into_bytes())
}

fn run(delivery: Delivery) -> Settlement {
    let (cause, result, error) = match handle(&delivery.task_type, &delivery.payload) {
        Ok(result) => (Cause::Done, result, String::new()),
        Err(error) => (Cause::Error, Vec::new(), error.to_string()),
    };
    let Delivery { task_id, token, .. } = delivery;
    Settlement { task_id, token, cause: cause.into(), result, error, ..Default::default() }
}

fn settle(request_id: u64, settlement: &Settlement) -> WorkRequest {
    WorkRequest { request_id, settlements: vec![settlement.clone()], ..Default::default() }
}

struct Worker {
    client: TaskQueueClient<Channel>,
    session_id: String,
    requests: u64,
    /// By request id. They are resent on the next stream.
    unanswered: BTreeMap<u64, Settlement>,
}

impl Worker {
    /// Serves one stream until it ends.
    async fn work(&mut self) -> Result<()> {
        let lease = |held: &Settlement| Lease { task_id: held.task_id.clone(), token: held.token };
        let register = Register {
            session_id: self.session_id.clone(),
            worker_id: format!("rust-{}", std::process::id()),
            task_types: vec!["upper".into(), "double".into()],
            capacity: CAPACITY,
            holds: self.unanswered.values().map(lease).collect(),
            ..Default::default()
        };
        let (sender, receiver) = mpsc::channel(CAPACITY as usize);
        sender.send(WorkRequest { register: Some(register), ..Default::default() }).await?;
        let mut responses = self.client.work(ReceiverStream::new(receiver)).await?.into_inner();
        for (&request_id, settlement) in &self.unanswered {
            sender.send(settle(request_id, settlement)).await?;
        }
        let mut heartbeats = time::interval(HEARTBEAT_INTERVAL);
        loop {
            let response = tokio::select! {
                message = responses.message() => message?.ok_or("the broker ended the stream")?,
                _ = heartbeats.tick() => {
                    let heartbeat = Some(Heartbeat::default());
                    sender.send(WorkRequest { heartbeat, ..Default::default() }).await?;
                    continue;
                }
            };
            for answer in response.answers {
                if let Some(error) = answer.error {
                    if error.outcome != "rejected" || error.code == "LEASE_LOST" {
                        return Err(error.text.into());
                    }
                    eprintln!("rejected: {}", error.text);
                }
                self.unanswered.remove(&answer.request_id);
            }
            for delivery in response.deliveries {
                self.requests += 1;
                let settlement = self.unanswered.entry(self.requests).or_insert(run(delivery));
                sender.send(settle(self.requests, settlement)).await?;
            }
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let address = std::env::args().nth(1).ok_or("usage: worker HOST:PORT")?;
    let channel = Endpoint::from_shared(format!("http://{address}"))?.connect_lazy();
    let mut worker = Worker {
        client: TaskQueueClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX),
        session_id: uuid::Uuid::new_v4().to_string(),
        requests: 0,
        unanswered: BTreeMap::new(),
    };
    loop {
        if let Err(error) = worker.work().await {
            eprintln!("reconnecting: {error}");
        }
        time::sleep(BACK_OFF).await;
    }
}
