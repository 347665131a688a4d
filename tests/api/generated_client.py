"""Creates, snapshots and deletes a volume with the client that tests/api/check generates."""

import os
from http import HTTPStatus

from md99_client import AuthenticatedClient
from md99_client.api.snapshots import create_snapshot, list_snapshots
from md99_client.api.volumes import create_volume, delete_volume, get_volume
from md99_client.models import Code, NewSnapshot, NewVolume, Problem, Snapshot, SnapshotPage, Volume


def main() -> None:
    client = AuthenticatedClient(base_url=os.environ["API_URL"], token=os.environ["API_TOKEN"])

    volume = create_volume.sync(client=client, body=NewVolume(name="generated", size_bytes=4 << 20))
    assert isinstance(volume, Volume) and volume.ready and volume.size_bytes == 4 << 20, volume

    snapshot = create_snapshot.sync(volume.name, client=client, body=NewSnapshot(name="first"))
    assert isinstance(snapshot, Snapshot), snapshot
    page = list_snapshots.sync(volume.name, client=client)
    assert isinstance(page, SnapshotPage) and page.items == [snapshot], page

    deleted = delete_volume.sync_detailed(volume.name, client=client, with_snapshots=True)
    assert deleted.status_code == HTTPStatus.NO_CONTENT, deleted
    missing = get_volume.sync(volume.name, client=client)
    assert isinstance(missing, Problem) and missing.code == Code.NOT_FOUND, missing
    print("the generated client created, snapshotted and deleted a volume")


if __name__ == "__main__":
    main()
