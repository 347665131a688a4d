//! The backups in a view. md99 0.4.0 ignores unknown fields there, but refuses a view with an
//! unknown kind of job. Such jobs therefore travel in a document of their own.

use super::*;

/// Returns the two documents.
pub(super) fn write(mut backups: Backups) -> (Vec<u8>, Vec<u8>) {
    if is_default(&backups) {
        return (Vec::new(), Vec::new());
    }
    let mut later = Vec::new();
    for (position, job) in std::mem::take(&mut backups.jobs).into_iter().enumerate() {
        if matches!(job.work, JobWork::VerifyRepository { .. }) {
            later.push((position, job));
        } else {
            backups.jobs.push(job);
        }
    }
    (
        to_document(&backups),
        if later.is_empty() {
            Vec::new()
        } else {
            to_document(&later)
        },
    )
}

pub(super) fn read(document: &[u8], later_jobs: &[u8]) -> Checked<Backups> {
    if document.is_empty() {
        return Ok(Backups::default());
    }
    let mut backups = Backups::from_document("backups", document)?;
    if !later_jobs.is_empty() {
        for (position, job) in Vec::<(usize, BackupJob)>::from_document("later jobs", later_jobs)? {
            backups.jobs.insert(position.min(backups.jobs.len()), job);
        }
    }
    Ok(backups)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(work: JobWork) -> BackupJob {
        BackupJob {
            id: Uuid::nil(),
            repository: "offsite".into(),
            work,
            limit: None,
            state: JobState::Waiting,
            epoch: 0,
            gateway: None,
            checkpoint: None,
            progress: JobProgress::default(),
            failure: None,
            warning: None,
            created_unix_ms: 0,
            updated_unix_ms: 0,
        }
    }

    #[test]
    fn older_readers_see_no_job_of_an_unknown_kind() {
        let round = job(JobWork::VerifyRepository {
            round: VerificationRound::manual(true),
        });
        let prune = job(JobWork::Prune {
            cluster: ClusterId::default(),
            delete: None,
            force: false,
        });
        let backups = Backups {
            jobs: vec![round.clone(), prune.clone(), round],
            ..Backups::default()
        };
        let (document, later_jobs) = write(backups.clone());
        assert_eq!(read(&document, &[]).unwrap().jobs, [prune]);
        assert_eq!(read(&document, &later_jobs).unwrap(), backups);
    }
}
