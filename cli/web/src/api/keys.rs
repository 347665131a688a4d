//! Encrypted volumes. Like the commands, the server gives a key only to the gateways on its own
//! host.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use cli_api::keys::{KeyRemoval, KeySlot, KeySlots, NewKey, Secret, Unlock, VolumeLock};
use cli_api::values::Name;
use cli_api::volumes::Volume;
use cli_base::keys::{LocalGateways, LockOptions, wait_unlocked};
use client_admin::admin::{
    Admin, CreateVolume, Error, create_unless_found, free_key_slot, remaining_key_slots,
};
use client_engine::crypt::{self, KeyError, VolumeKey};
use proto_cluster::cluster::{EncryptionOptions, SecretKind, VolumeInfo};
use utoipa_axum::routes;

use super::caller::Caller;
use super::input::{Body, Path};
use super::volumes;
use super::{Answer, Api, Code, Problem, Routes};
use crate::failure::Failure;

/// Most secrets that are stretched at the same time, because each takes much memory. Further ones wait.
pub(super) const MAX_DERIVATIONS: usize = 2;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(unlock_volume))
        .routes(routes!(lock_volume))
        .routes(routes!(list_keys, add_key))
        .routes(routes!(remove_key))
}

fn read_secret(secret: Secret) -> Answer<crypt::Secret> {
    crypt::forbid_core_dumps();
    let secret = match (secret.passphrase, secret.key) {
        (Some(text), None) => crypt::Secret::passphrase(text),
        (None, Some(text)) => crypt::Secret::new(SecretKind::KeyFile, text.into_bytes()),
        _ => {
            return Err(Problem::new(
                Code::Invalid,
                "a secret has either a passphrase or a key",
            ));
        }
    };
    secret.map_err(|error| Problem::new(Code::Invalid, error))
}

/// A gateway's own advice is meant for the commands on its host.
fn refused(failure: &Failure) -> Problem {
    Problem::new(Code::WrongState, failure.cause())
        .next("the operator must check the gateway on this server's host")
}

async fn encrypted(admin: &Admin, name: &str) -> Answer<VolumeInfo> {
    let volume = admin.volume(name).await?;
    if !volume.options.encryption.is_encrypted() {
        let problem = Problem::new(Code::WrongState, format!("volume {name} is not encrypted"));
        return Err(problem.next("only a volume that was created with a secret has keys"));
    }
    Ok(volume)
}

impl Api {
    /// Runs Argon2id away from the server's threads.
    async fn derive<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Answer<T> {
        let _turn = self.derivations.acquire().await;
        tokio::task::spawn_blocking(work)
            .await
            .map_err(|error| Problem::new(Code::Failed, error))
    }

    /// Recovers the key of volume `name` from `slots`.
    async fn open(
        &self,
        name: &str,
        slots: EncryptionOptions,
        secret: Secret,
    ) -> Answer<Arc<VolumeKey>> {
        let secret = read_secret(secret)?;
        match self
            .derive(move || VolumeKey::recover(&slots, &secret))
            .await?
        {
            Ok(key) => Ok(key.into()),
            Err(error @ KeyError::Wrong(_)) => {
                let problem = Problem::new(Code::Invalid, format!("volume {name}: {error}"));
                Err(problem.next(format!(
                    "send the secret of a slot that GET /api/v1/volumes/{name}/keys lists"
                )))
            }
            Err(error) => Err(Error::from(error).into()),
        }
    }

    /// The key of volume `name`, if the request has a secret.
    pub(super) async fn open_if_given(
        &self,
        admin: &Admin,
        name: &str,
        secret: Option<Secret>,
    ) -> Answer<Option<Arc<VolumeKey>>> {
        let Some(secret) = secret else {
            return Ok(None);
        };
        self.open(
            name,
            encrypted(admin, name).await?.options.encryption,
            secret,
        )
        .await
        .map(Some)
    }

    pub(super) async fn gateways(&self, volume: &str) -> LocalGateways {
        LocalGateways::find(&self.cluster, volume).await
    }

    async fn chosen_gateways(&self, volume: &str, wanted: Option<Name>) -> Answer<LocalGateways> {
        self.gateways(volume).await.require(wanted.as_ref().map(|name| name.0.as_str())).map_err(|failure| {
            Problem::new(Code::WrongState, failure.cause())
                .next("send this to a server on the gateway's host, or ask the operator to run the command there")
        })
    }

    /// Gives `local` the key, and waits until the volume is served if one of them owns it.
    pub(super) async fn unlock(
        &self,
        local: &LocalGateways,
        volume: &VolumeInfo,
        key: &VolumeKey,
    ) -> Answer<()> {
        local.check_record(volume).map_err(|it| refused(&it))?;
        local
            .unlock(volume, key, false)
            .await
            .map_err(|it| refused(&it))?;
        wait_unlocked(&self.cluster, &volume.name, local)
            .await
            .map_err(|it| refused(&it))
    }

    /// Creates an encrypted volume unless it exists, and unlocks it. Returns whether it is new.
    pub(super) async fn ensure_encrypted(
        &self,
        admin: &Admin,
        mut request: CreateVolume,
        secret: Secret,
    ) -> Answer<bool> {
        let name = request.spec.name.clone();
        let secret = Arc::new(read_secret(secret)?);
        let local = self.gateways(&name).await;
        request.encrypted = true;
        if let Some(gateways) = &mut request.gateways {
            gateways.preferred = local.names().into_iter().map(str::to_owned).collect();
        }
        let key = Arc::new(VolumeKey::generate());
        let wrapped = key.clone();
        let wrapping = secret.clone();
        let slots = self
            .derive(move || wrapped.options(&wrapping, wrapping.default_cost()))
            .await?;
        let create = async {
            let mut spec = admin.plan_volume(request.clone()).await?;
            spec.options.encryption = slots?;
            admin
                .create_volume(spec, Box::pin(std::future::pending()))
                .await
        };
        let Some(volume) = create_unless_found(
            || admin.existing_volume(&request),
            create,
            |error| error.kind,
        )
        .await?
        else {
            local
                .unlock(&admin.volume(&name).await?, &key, true)
                .await
                .map_err(|it| refused(&it))?;
            wait_unlocked(&self.cluster, &name, &local)
                .await
                .map_err(|it| refused(&it))?;
            return Ok(true);
        };
        let slots = volume.options.encryption.clone();
        let key = self
            .derive(move || VolumeKey::recover(&slots, &secret))
            .await?;
        let key = key.map_err(|error| {
            Problem::new(
                Code::AlreadyExists,
                format!("volume {name} exists, and {error}"),
            )
        })?;
        self.unlock(&local, &volume, &key).await?;
        Ok(false)
    }
}

/// Unlock an encrypted volume
///
/// The gateways on the server's own host get the key.
#[utoipa::path(post, path = "/volumes/{volume}/unlock", tag = "keys", params(("volume" = String, Path)),
    request_body = Unlock, responses((status = 200, description = "The unlocked volume", body = Volume)))]
async fn unlock_volume(
    State(api): State<Arc<Api>>,
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Body(body): Body<Unlock>,
) -> Answer<Json<Volume>> {
    let volume = encrypted(&admin, &name).await?;
    let local = api.chosen_gateways(&name, body.gateway).await?;
    let key = api
        .open(&name, volume.options.encryption.clone(), body.secret)
        .await?;
    api.unlock(&local, &volume, &key).await?;
    volumes::show(&admin, &name).await
}

/// Lock an encrypted volume
///
/// The gateways on the server's own host stop serving it, and wipe its key.
#[utoipa::path(post, path = "/volumes/{volume}/lock", tag = "keys", params(("volume" = String, Path)),
    request_body = VolumeLock, responses((status = 204, description = "The key is wiped")))]
async fn lock_volume(
    State(api): State<Arc<Api>>,
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Body(body): Body<VolumeLock>,
) -> Answer<StatusCode> {
    encrypted(&admin, &name).await?;
    let local = api.chosen_gateways(&name, body.gateway).await?;
    local
        .lock(LockOptions {
            force: body.force == Some(true),
            forget: false,
        })
        .await
        .map_err(|it| refused(&it).next("log the initiators out, or set force to true"))?;
    Ok(StatusCode::NO_CONTENT)
}

async fn slots(admin: &Admin, name: &str) -> Answer<Json<KeySlots>> {
    let slots = admin
        .volume(name)
        .await?
        .options
        .encryption
        .slots
        .into_iter()
        .map(|slot| KeySlot {
            slot: slot.number,
            kind: slot.kind.to_string(),
            kdf_memory_kib: slot.cost.memory_kib,
            kdf_passes: slot.cost.passes,
        });
    Ok(Json(KeySlots {
        items: slots.collect(),
    }))
}

/// List a volume's key slots
#[utoipa::path(get, path = "/volumes/{volume}/keys", tag = "keys", params(("volume" = String, Path)),
    responses((status = 200, description = "The slots; none if the volume is not encrypted", body = KeySlots)))]
async fn list_keys(caller: Caller, Path(name): Path<String>) -> Answer<Json<KeySlots>> {
    slots(&caller.admin, &name).await
}

/// Add a secret that unlocks a volume
#[utoipa::path(post, path = "/volumes/{volume}/keys", tag = "keys", params(("volume" = String, Path)),
    request_body = NewKey, responses((status = 200, description = "All slots", body = KeySlots)))]
async fn add_key(
    State(api): State<Arc<Api>>,
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Body(body): Body<NewKey>,
) -> Answer<Json<KeySlots>> {
    let volume = encrypted(&admin, &name).await?;
    let new = read_secret(body.new_secret)?;
    free_key_slot(&volume)?;
    let key = api
        .open(&name, volume.options.encryption.clone(), body.secret)
        .await?;
    let cost = new.default_cost();
    let _turn = api.derivations.acquire().await;
    admin.add_key(&volume, key, new, cost).await?;
    slots(&admin, &name).await
}

/// Remove a key slot
#[utoipa::path(post, path = "/volumes/{volume}/keys/remove", tag = "keys", params(("volume" = String, Path)),
    request_body = KeyRemoval, responses((status = 200, description = "The remaining slots", body = KeySlots)))]
async fn remove_key(
    State(api): State<Arc<Api>>,
    Caller { admin, .. }: Caller,
    Path(name): Path<String>,
    Body(body): Body<KeyRemoval>,
) -> Answer<Json<KeySlots>> {
    let volume = encrypted(&admin, &name).await?;
    let slot = body.slot.into();
    let key = api
        .open(&name, remaining_key_slots(&volume, slot)?, body.secret)
        .await?;
    admin.remove_key(&volume, slot, &key).await?;
    slots(&admin, &name).await
}
