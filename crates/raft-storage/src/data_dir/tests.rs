use super::*;

#[test]
fn uuid_survives_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep/data");
    let first = DataDirectory::open(&path, "c", 1, 12).unwrap();
    let uuid = first.broker_uuid();
    assert!(first.log_directory().is_dir() && first.state_directory().is_dir());
    drop(first);
    assert_eq!(DataDirectory::open(&path, "c", 1, 12).unwrap().broker_uuid(), uuid);
}

#[test]
fn only_a_new_directory_is_made_private() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let (new, old) = (dir.path().join("new"), dir.path().join("old"));
    std::fs::create_dir(&old).unwrap();
    std::fs::set_permissions(&old, PermissionsExt::from_mode(0o750)).unwrap();
    for (path, expected) in [(new, 0o700), (old, 0o750)] {
        DataDirectory::open(&path, "c", 1, 12).unwrap();
        assert_eq!(mode(&path), expected, "{}", path.display());
    }
}

#[test]
fn records_are_private_in_a_directory_that_is_open_to_all() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let mode = |name: &str| dir.path().join(name).metadata().unwrap().permissions().mode() & 0o777;
    let open_to_all = |name: &str| {
        std::fs::create_dir_all(dir.path().join(name)).unwrap();
        std::fs::set_permissions(dir.path().join(name), PermissionsExt::from_mode(0o755)).unwrap();
    };
    open_to_all(".");
    drop(DataDirectory::open(dir.path(), "c", 1, 12).unwrap());
    assert_eq!(["log", "state", "identity.json", "lock"].map(mode), [0o700, 0o700, 0o600, 0o600]);

    let ours = ["log", "state", "log.replaced-1", "state.replaced-2", "replaced-1/log"];
    let others = ["backups", "log.of-another-program"];
    ours.into_iter().chain(others).for_each(open_to_all);
    drop(DataDirectory::open(dir.path(), "c", 1, 12).unwrap());
    assert_eq!((ours.map(mode), others.map(mode)), ([0o700; 5], [0o755; 2]));
}

#[test]
fn drained_flag_survives_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let open = || DataDirectory::open(dir.path(), "c", 1, 12).unwrap();
    assert!(!open().is_drained().unwrap());
    for drained in [true, true, false, false] {
        open().set_drained(drained).unwrap();
        assert_eq!(open().is_drained().unwrap(), drained);
    }
}

#[test]
fn disk_space_matches_df() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDirectory::open(dir.path(), "c", 1, 12).unwrap();
    let space = data.disk_space().unwrap();
    assert!(0 < space.free_bytes && space.free_bytes <= space.size_bytes, "{space:?}");
    let reported = std::process::Command::new("df").arg("-PB1").arg(dir.path()).output().unwrap();
    let reported = String::from_utf8(reported.stdout).unwrap();
    let size = reported.lines().last().and_then(|line| line.split_whitespace().nth(1)).unwrap();
    assert_eq!(space.size_bytes.to_string(), size, "{reported}");
}

#[test]
fn locked_directory_is_refused_with_path_and_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let _open = DataDirectory::open(dir.path(), "c", 1, 12).unwrap();
    let error = DataDirectory::open(dir.path(), "c", 1, 12).unwrap_err();
    assert!(matches!(error, DataDirectoryError::Locked { .. }));
    let text = error.to_string();
    assert!(text.contains(&dir.path().display().to_string()) && text.contains("stop that broker"), "{text}");
}

#[test]
fn foreign_directory_is_refused_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    drop(DataDirectory::open(dir.path(), "ours", 1, 12).unwrap());
    let before = std::fs::read(dir.path().join(IDENTITY_FILE)).unwrap();
    let error = DataDirectory::open(dir.path(), "theirs", 1, 12).unwrap_err();
    assert!(error.to_string().contains("belongs to cluster \"ours\", not \"theirs\""), "{error}");
    let error = DataDirectory::open(dir.path(), "ours", 2, 12).unwrap_err();
    assert!(error.to_string().contains("belongs to node 1, not 2"), "{error}");
    let error = DataDirectory::open(dir.path(), "ours", 1, 24).unwrap_err();
    assert!(error.to_string().contains("12 partitions, not 24"), "{error}");
    assert_eq!(std::fs::read(dir.path().join(IDENTITY_FILE)).unwrap(), before);
}

#[test]
fn with_a_map_the_configured_count_does_not_matter() {
    let dir = tempfile::tempdir().unwrap();
    DataDirectory::open(dir.path(), "c", 1, 12)
        .unwrap()
        .write_file(MAP_FILE, &serde_json::json!({"format": 1}))
        .unwrap();
    drop(DataDirectory::open(dir.path(), "c", 1, 24).unwrap());
    assert_eq!(DataDirectory::stored_cluster(dir.path()).unwrap(), Some(("c".to_owned(), 12)));
}

#[test]
fn newer_format_is_refused_before_parsing() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(IDENTITY_FILE), r#"{"format": 9, "novelty": []}"#).unwrap();
    let error = DataDirectory::open(dir.path(), "c", 1, 12).unwrap_err();
    assert!(matches!(error, DataDirectoryError::NewerFormat { found: 9, .. }), "{error}");
}

#[test]
fn damaged_or_missing_identity_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(IDENTITY_FILE), "{").unwrap();
    let error = DataDirectory::open(dir.path(), "c", 1, 12).unwrap_err();
    assert!(matches!(error, DataDirectoryError::IdentityDamaged { .. }), "{error}");
    std::fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
    std::fs::create_dir_all(dir.path().join(WAL_DIR)).unwrap();
    std::fs::write(dir.path().join(WAL_DIR).join("1"), "x").unwrap();
    let error = DataDirectory::open(dir.path(), "c", 1, 12).unwrap_err();
    assert!(matches!(error, DataDirectoryError::IdentityMissing { .. }), "{error}");
}

#[test]
fn opens_after_an_interrupted_first_start() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(format!("{IDENTITY_FILE}.new")), "{").unwrap();
    assert!(DataDirectory::open(dir.path(), "c", 1, 12).is_ok());
}

#[test]
fn io_errors_name_their_remedy() {
    for (kind, remedy) in [
        (io::ErrorKind::ReadOnlyFilesystem, "ReadWritePaths="),
        (io::ErrorKind::PermissionDenied, "written by this user"),
    ] {
        let error = DataDirectoryError::Io { path: "/mnt/nvme".into(), source: kind.into() }.to_string();
        assert!(error.starts_with("data directory /mnt/nvme: ") && error.contains(remedy), "{error}");
    }
}

#[test]
fn path_to_a_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    std::fs::write(&path, "").unwrap();
    let error = DataDirectory::open(&path, "c", 1, 12).unwrap_err();
    assert!(error.to_string().contains("file"), "{error}");
}
