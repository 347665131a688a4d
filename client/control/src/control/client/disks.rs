//! Requests to the `Disks` service, which only the node that has the disk can answer.

use proto_grpc::pb::disks_client::DisksClient;

use super::*;

/// The node runs several LVM commands before it answers.
const TIMEOUT: Duration = Duration::from_secs(150);

impl ControlClient {
    /// Starts or watches the replacement of a disk of `node`. The request may be repeated.
    #[doc(hidden)]
    pub fn replace_disk<'a>(
        &'a self,
        node: &'a Member,
        request: pb::ReplaceDiskRequest,
    ) -> Reply<'a, pb::DiskReplacement> {
        Box::pin(async move {
            let addr = &node.control_addr;
            let started = Instant::now();
            let no_answer = |last: String| ControlError::NoAnswer {
                tried: addr.clone(),
                waited_ms: started.elapsed().as_millis() as u64,
                last,
                in_doubt: true,
            };
            let channel = self
                .channel(addr)
                .map_err(|error| no_answer(error.to_string()))?;
            let cluster = self.inner.cluster.get().copied();
            let headers = RoutingHeaders {
                cluster,
                relayed: false,
                token: self.token,
            };
            let mut client = DisksClient::new(InterceptedService::new(channel, headers));
            let status = match tokio::time::timeout(TIMEOUT, client.replace_disk(request)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => return Err(no_answer("no answer in time".to_owned())),
            };
            if let Some(why) = proto_tls::tls::denial(&status) {
                return Err(ControlError::Denied {
                    member: addr.clone(),
                    why,
                    in_doubt: false,
                });
            }
            Err(match from_status(&status) {
                Some(refusal) if refusal.stored().may_retry() => no_answer(refusal.to_string()),
                Some(refusal) => self.refused(refusal),
                None if status.code() == tonic::Code::Unimplemented => self.refused(
                    TooOld::ForDiskReplacement {
                        node: node.name.clone(),
                    }
                    .into(),
                ),
                None => no_answer(transport_error(&status)),
            })
        })
    }
}
