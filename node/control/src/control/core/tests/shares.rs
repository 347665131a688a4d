use node_metadata::state::snapshots::fixtures::Fixture;

use super::*;

#[test]
fn open_share_becomes_read_only_only_under_a_gateway_that_enforces_it() {
    let mut fixture = Fixture::new();
    fixture.ok(Command::RaiseFeatureLevel {
        level: FeatureLevel::SHARE_SETTINGS,
    });
    let (volume, mut spec, mut mirrors) = fixture.plan("media");
    spec.size = MIN_SHARE_BYTES;
    spec.options.protocol = Protocol::Nvme;
    spec.options.share = Some(ShareOptions::default());
    mirrors[0].size = MIN_SHARE_BYTES;
    fixture.ok(Command::CreateVolume {
        volume,
        spec,
        mirrors,
        unix_ms: 0,
    });
    fixture.create_replicas();
    fixture.open(volume);
    let mut rig = Rig::of(&fixture.bench.machine);
    rig.campaign();
    rig.answer(&[MsgAppend]);

    for (level, is_accepted) in [(None, false), (Some(6), false), (Some(7), true)] {
        if let Some(level) = level {
            rig.hear_gateway(Software {
                level: FeatureLevel(level),
                ..Software::current()
            });
        }
        let mut change = Box::<OptionsChange>::default();
        change.share.read_only = Some(true);
        let id = rig.request();
        let ticket = rig.ask(Request::Lead(id, Command::ChangeOptions { volume, change }));
        rig.answer(&[MsgAppend]);
        let share = rig.core.machine().volumes()[&volume].share().unwrap();
        let outcome = [rig.answers[&ticket].is_ok(), share.read_only];
        assert_eq!(outcome, [is_accepted; 2], "{level:?}");
    }
}
