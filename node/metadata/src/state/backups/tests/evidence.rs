//! Moved and missing repositories at feature level 6. `tests/fixtures/README.md` describes the file.

use serde_json::Value;

use super::*;

#[test]
fn commands_and_state_of_level_6_keep_their_stored_form() {
    let text = include_str!("../../../../../../tests/fixtures/raft-level-6-repositories.json");
    let stored: Value = serde_json::from_str(text).unwrap();
    let mut fixture = with_repository();
    fixture.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::REPOSITORY_EVIDENCE,
    });
    let backup = submit(&mut fixture, "one");
    run(&mut fixture, backup, DONE);
    for entry in stored["commands"].as_array().unwrap() {
        let command: Command =
            proto_cluster::json::from_stored(entry[1].to_string().as_bytes()).unwrap();
        assert_eq!(serde_json::json!([command.needed_level(), command]), *entry);
        fixture.ok(command);
    }
    let backups = serde_json::to_value(state(&fixture)).unwrap();
    for (pointer, expected) in stored["state"].as_object().unwrap() {
        assert_eq!(backups.pointer(pointer), Some(expected), "{pointer}");
    }
    assert!(
        fixture.names(VOLUME).is_empty(),
        "the deleted backup's snapshot goes"
    );
    assert_eq!(
        state(&fixture).needed_level(),
        FeatureLevel::REPOSITORY_EVIDENCE
    );
}
