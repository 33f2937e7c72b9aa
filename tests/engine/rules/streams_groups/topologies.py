"""Random topologies of the kind that Kafka Streams sends."""

from hypothesis import strategies as st

from redbroker.engine.rules.streams_groups.topology import Copartition, InternalTopic, Subtopology, Topology

SOURCES = ("a", "b", "c")


@st.composite
def topologies(draw: st.DrawFn) -> Topology:
    """Each repartition topic has one reader, which comes after its writer."""
    count = draw(st.integers(1, 4))
    configs = st.sampled_from([(), (("cleanup.policy", "compact"), ("segment.ms", "1"))])
    writers = [draw(st.sets(st.integers(0, reader - 1))) if reader else set() for reader in range(count)]
    subtopologies = []
    for place, before in enumerate(writers):
        sources = tuple(draw(st.lists(st.sampled_from(SOURCES), min_size=0 if before else 1, max_size=2, unique=True)))
        read = tuple(InternalTopic(f"r{each}-{place}", draw(st.sampled_from([0, 0, 4]))) for each in sorted(before))
        joined = Copartition(tuple(range(len(sources))), (), tuple(range(len(read))))
        subtopologies.append(
            Subtopology(
                str(place),
                sources,
                changelogs=(InternalTopic(f"log{place}", 0, 3, draw(configs)),) * draw(st.booleans()),
                repartition_sinks=tuple(f"r{place}-{reader}" for reader in range(count) if place in writers[reader]),
                repartition_sources=read,
                copartitions=(joined,) * draw(st.booleans()),
            )
        )
    return Topology(draw(st.integers(0, 3)), tuple(subtopologies))
