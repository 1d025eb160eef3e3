//! Tests the manual's recipes for archiving to buckets and for archiving etcd, with MinIO and real
//! etcd servers.

use std::fs;
use std::path::Path;
use std::process::Command;

use mokv::prng::Prng;
use mokv_client::{PutRequest, TxnRequest};

use super::{ArchiveSetup, SECRET, served_by_etcd, state, stop};

const KMS: [(&str, &str); 2] =
    [("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"), ("AWS_SSE_KMS_KEY_ID", "archive-key")];

/// Creates the bucket `locked`, whose object lock retains every object version for a day.
fn create_locked_bucket(setup: &ArchiveSetup) {
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    let variable = |name| &setup.archive.env.iter().find(|it| it.0 == name).expect(name).1;
    for (query, body) in [("", ""), ("?object-lock=", rule)] {
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, body.as_bytes());
        let digest = String::from_iter(digest.as_ref().iter().map(|it| format!("{it:02x}")));
        let flags = format!(
            "--fail-with-body --noproxy * --aws-sigv4 aws:amz:us-east-1:s3 --user user:{SECRET} -X PUT \
             -H x-amz-bucket-object-lock-enabled:true -H x-amz-content-sha256:{digest} -H content-type:text/xml"
        );
        let mut curl = Command::new("curl");
        curl.args(flags.split(' ')).args(["--cacert", variable("AWS_CA_BUNDLE"), "--data", body]);
        let ran = curl.arg(format!("{}/locked{query}", variable("AWS_ENDPOINT_URL"))).output();
        assert!(ran.as_ref().is_ok_and(|it| it.status.success()), "{ran:?}");
    }
}

/// Returns the contents of MinIO's files below `path`, as text. MinIO stores a small object and its
/// metadata in one file.
fn stored(path: &Path) -> Vec<String> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| stored(&entry.path())).collect(),
        Err(_) => vec![String::from_utf8_lossy_owned(fs::read(path).expect("it exists"))],
    }
}

#[tokio::test]
#[ignore = "needs MinIO; `make archive` runs it"]
async fn each_upload_has_a_checksum_and_is_encrypted_as_the_variables_say() {
    let mut setup = ArchiveSetup::start(None, Some("https")).await;
    let client = setup.client();
    let plain = setup.archive.env.clone();
    for (path, variables, has_checksum, is_encrypted) in [
        ("default", &[][..], true, false),
        ("bare", &[("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")], false, false),
        ("kms", &KMS, true, true),
        ("managed", &[("AWS_SERVER_SIDE_ENCRYPTION", "AES256")], true, true),
    ] {
        setup.archive.url = format!("s3://bucket/{path}");
        setup.archivers = [None, None];
        setup.archive.env.extend(variables.iter().map(|(name, it)| (*name, (*it).to_owned())));
        setup.start_archivers();
        setup.archive.env = plain.clone();
        setup.archive.until_has(1, 1).await;
        setup.archive.until_has(1, client.set(path, "v").await.expect("it serves")).await;
        for archiver in setup.archivers.iter_mut().flatten() {
            stop(archiver).await;
        }
        setup.archive.run("archive verify URL").await.ok();
        let files = stored(&setup.cluster.directory().join("volume/bucket").join(path));
        assert!(files.len() >= 3, "a marker, a base and a log");
        assert_eq!(files.concat().contains("mokv archive, format"), !is_encrypted, "{path}");
        for file in files {
            let found = ["x-minio-internal-crc", "Sealed-Key"].map(|it| file.contains(it));
            assert_eq!(found, [has_checksum, is_encrypted], "{path}: {file:?}");
        }
    }
    let expected = state(&client).await;
    setup.archive.restore(&mut setup.cluster, "").await;
    assert!(state(&setup.cluster.client()).await == expected);
}

#[tokio::test]
#[ignore = "needs MinIO; `make archive` runs it"]
async fn a_locked_bucket_accepts_a_multipart_base_backup_and_wrong_settings_are_reported() {
    let mut setup = ArchiveSetup::start(None, Some("https")).await;
    let client = setup.client();
    let mut prng = Prng::new(1);
    let mut last = 0;
    for key in 0..40 {
        let value = Vec::from_iter((0..1 << 17).flat_map(|_| prng.next_u64().to_le_bytes()));
        last = client.set(key.to_string(), value).await.expect("it serves");
    }
    create_locked_bucket(&setup);
    setup.archive.url = "s3://locked/large".to_owned();
    setup.archive.env.extend(KMS.map(|(name, value)| (name, value.to_owned())));
    setup.archivers = [None, None];
    setup.start_archivers();
    assert_eq!(setup.archive.until_has(1, last).await, [(last, last)]);
    setup.archivers = [None, None];
    let expected = state(&client).await;
    setup.archive.restore(&mut setup.cluster, "").await;
    assert!(state(&setup.cluster.client()).await == expected);

    setup.archive.run("archive status s3://absent").await.says(1, "404 Not Found NoSuchBucket");
    setup.archive.run("archive status s3://bucket/other").await.says(1, "there is no archive");
    setup.archive.env.push(("AWS_SECRET_ACCESS_KEY", "another-secret".to_owned()));
    let rejected =
        setup.archive.run(&format!("archive run URL --endpoints {}", setup.endpoints[0])).await;
    rejected.says(1, "SignatureDoesNotMatch; check the credentials");
    assert!(!rejected.stderr.contains("another-secret"), "{rejected:?}");
}

#[tokio::test]
#[ignore = "needs MinIO and etcd; `make archive` runs it"]
async fn an_etcd_with_an_oversized_key_supports_backup_restore_and_undo() {
    for program in ["ETCD", "ETCD_3_4"] {
        let setup = ArchiveSetup::start(Some(program), Some("https")).await;
        let client = setup.client();
        let archive = &setup.archive;
        let endpoint = &setup.endpoints[0];
        let run = async |line: &str| archive.run(&format!("{line} --endpoints {endpoint}")).await;
        let values = async || {
            Vec::from_iter(
                state(&client).await.expect("it serves").1.into_iter().map(|it| (it.key, it.value)),
            )
        };
        archive.until_has(1, 1).await;
        let puts = ["app/a", "app/b", &"x".repeat(5000)].map(|key| PutRequest::new(key, "v"));
        client
            .txn(puts.into_iter().fold(TxnRequest::new(), TxnRequest::then))
            .await
            .expect("it serves");
        let whole = state(&client).await.expect("it serves");
        let before = values().await;
        run("snapshot save old.db").await.ok();
        for from in [" --from URL", " --from new.db", ""] {
            client.delete_prefix("app/").await.expect("it serves");
            let bad_revision = state(&client).await.expect("it serves").0;
            archive.until_has(1, bad_revision).await;
            run("snapshot save new.db --keep 1").await.says(0, "--keep removes nothing");
            run(&format!("undo --yes --revision {bad_revision}{from}"))
                .await
                .says(0, "put back 2 keys");
            assert!(values().await == before, "{program}{from}");
        }
        assert!(setup.archivers.iter().flatten().any(|it| it.output().contains("is too large")));
        assert!(archive.scratch.join("old.db").exists());
        assert_eq!(run("undo --list --prefix app/").await.ok().lines().count(), 7, "{program}");
        archive.run("archive verify URL").await.ok();
        archive.run("snapshot restore URL --data-dir new").await.says(1, "--skip-oversized-keys");
        assert!(served_by_etcd(&setup, whole.0).await == whole, "{program}");
    }
}

#[tokio::test]
#[ignore = "needs etcd; `make archive` runs it"]
async fn an_election_in_etcd_causes_no_new_base_backup() {
    let put = async |setup: &ArchiveSetup| {
        let txn = TxnRequest::new().then(PutRequest::new("k", "v"));
        setup.client().txn(txn).await.expect("it serves").revision()
    };
    let mut setup = ArchiveSetup::start(Some("ETCD"), None).await;
    setup.archivers = [None, None];
    setup.archive.url.push_str("/election");
    let leader = setup.leader().await;
    let flags = format!("--endpoints {}", setup.endpoints[(leader + 1) % 3]);
    let mut archiver = setup.archive.start("a.log", &flags);
    setup.archive.until_has(1, put(&setup).await).await;
    setup.set_member(leader, false);
    setup.leader().await;
    setup.archive.until_has(1, put(&setup).await).await;
    stop(&mut archiver).await;
    assert_eq!(setup.archive.objects("base").len(), 1, "{}", archiver.output());
}
