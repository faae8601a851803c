"""Elections: one leads, the others know which."""

import asyncio

import lockd


def test_others_know_the_leader_and_its_value(client: lockd.Client, other: lockd.Client) -> None:
    election = other.election("jobs/leader")
    changes = election.observe()
    assert election.leader() is None
    assert next(changes) is None
    with client.election("jobs/leader").campaign(metadata="10.0.0.1:80") as leadership:
        leader = election.leader()
        assert leader == next(changes)
        assert leader is not None
        assert (leader.token, leader.value) == (leadership.token, b"10.0.0.1:80")
        version = leadership.set_metadata(b"draining")
        assert next(changes) == lockd.Leader(leadership.token, b"draining", version)
    assert next(changes) is None


def test_a_task_can_follow_an_election(client: lockd.Client) -> None:
    async def main() -> None:
        election = client.election("tasks/leader")
        changes = election.aobserve()
        assert await changes.__anext__() is None
        async with election.campaign(metadata="a"):
            assert await changes.__anext__() == await election.aleader()

    asyncio.run(main())
