"""The keys, versions, permissions and fields of the requests about queues on the Kafka port.

Clients pass these objects to `Brokers.ask`. The module with the same name in `requests/` describes each API, and has
its handler, which only a worker needs.
"""

from redbroker.broker.api import Api
from redbroker.security.permissions import Permission

CHANGE_QUEUE = Api(
    key=21_061,
    name="ChangeQueue",
    versions="0",
    flexible="0+",
    resource_permissions=(
        Permission.READ_GROUP,
        Permission.READ_TOPIC,
        Permission.WRITE_TOPIC,
        Permission.ALTER_CONFIGS_GROUP,
    ),
    request="""
        queue             str
        change            str
        job               str
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        outcome           str
    """,
)

CALL_QUEUES = Api(
    key=21_062,
    name="CallQueues",
    versions="0",
    flexible="0+",
    resource_permissions=(
        Permission.READ_GROUP,
        Permission.READ_TOPIC,
        Permission.WRITE_TOPIC,
        Permission.DESCRIBE_TOPIC,
        Permission.DESCRIBE_CONFIGS_GROUP,
        Permission.ALTER_CONFIGS_GROUP,
    ),
    request="""
        calls              []
            queue          str
            call           str
            topic_id       uuid
            arguments      bytes
            data           records
    """,
    response="""
        throttle_time_ms   i32
        error_code         i16
        error_message      str  0+  ?0+ =null
        results            []
            error_code     i16
            error_message  str  0+  ?0+ =null
            json           bytes
    """,
)

LOCK_JOBS = Api(
    key=21_063,
    name="LockJobs",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.READ_GROUP, Permission.READ_TOPIC),
    delayable=True,
    request="""
        queue                 str
        member_id             str
        lock_ms               i64
        attempts_max          i32
        in_flight_max         i32
        alone_from            i32
        new_first             bool
        max_records           i32
        max_bytes             i32
        max_wait_ms           i32
        partitions            []
            topic_id          uuid
            partition         i32
            known_offset      i64  0+  =-1
            known_epoch       i32  0+  =-1
        firm_from             i32  0+  #0
    """,
    response="""
        throttle_time_ms      i32
        error_code            i16
        error_message         str  0+  ?0+ =null
        unread                i64
        oldest_ms             i64  0+  =-1
        partitions            []
            error_code        i16
            error_message     str  0+  ?0+ =null
            uses_known        bool
            records           records
            ranges            []
                first_offset  i64
                last_offset   i64
                attempts      i32
                expired       bool
                dead          bytes
    """,
)

WAIT_FOR_RESULT = Api(
    key=21_066,
    name="WaitForResult",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.READ_TOPIC,),
    delayable=True,
    request="""
        queue              str
        job_id             str
        max_wait_ms        i32
    """,
    response="""
        throttle_time_ms   i32
        error_code         i16
        error_message      str  0+  ?0+ =null
        has_waited         bool
        value              bytes
    """,
)

WAIT_FOR_REQUESTS = Api(
    key=21_078,
    name="WaitForRequests",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.READ_TOPIC, Permission.READ_GROUP),
    delayable=True,
    request="""
        queue              str
        address            str
        max_wait_ms        i32
    """,
    response="""
        throttle_time_ms   i32
        error_code         i16
        error_message      str  0+  ?0+ =null
        has_any            bool
    """,
)
