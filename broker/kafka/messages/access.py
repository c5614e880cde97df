"""Kafka's access messages, written by `tools/generate_kafka_messages`."""

# ruff: noqa: D101, E501, I001, RUF100
# fmt: off

from collections.abc import Sequence
from typing import Annotated

from ringlog.broker.kafka.schema import Api, Bool, Float64, Int8, Int16, Int32, Message, Row


class DescribeAclsRequest(Message, frozen=True):
    api = Api(29, 0, 3, 2)
    resource_type_filter: Int8 = 0
    resource_name_filter: str | None = None
    pattern_type_filter: Annotated[Int8, "1+"] = 3
    principal_filter: str | None = None
    host_filter: str | None = None
    operation: Int8 = 0
    permission_type: Int8 = 0


class AclDescription(Row, frozen=True):
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class DescribeAclsResource(Row, frozen=True):
    resource_type: Int8 = 0
    resource_name: str = ""
    pattern_type: Annotated[Int8, "1+"] = 3
    acls: Sequence[AclDescription] = ()


class DescribeAclsResponse(Message, frozen=True):
    api = Api(29, 0, 3, 2)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    resources: Sequence[DescribeAclsResource] = ()


class AclCreation(Row, frozen=True):
    resource_type: Int8 = 0
    resource_name: str = ""
    resource_pattern_type: Annotated[Int8, "1+"] = 3
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class CreateAclsRequest(Message, frozen=True):
    api = Api(30, 0, 3, 2)
    creations: Sequence[AclCreation] = ()


class AclCreationResult(Row, frozen=True):
    error_code: Int16 = 0
    error_message: str | None = None


class CreateAclsResponse(Message, frozen=True):
    api = Api(30, 0, 3, 2)
    throttle_time_ms: Int32 = 0
    results: Sequence[AclCreationResult] = ()


class DeleteAclsFilter(Row, frozen=True):
    resource_type_filter: Int8 = 0
    resource_name_filter: str | None = None
    pattern_type_filter: Annotated[Int8, "1+"] = 3
    principal_filter: str | None = None
    host_filter: str | None = None
    operation: Int8 = 0
    permission_type: Int8 = 0


class DeleteAclsRequest(Message, frozen=True):
    api = Api(31, 0, 3, 2)
    filters: Sequence[DeleteAclsFilter] = ()


class DeleteAclsMatchingAcl(Row, frozen=True):
    error_code: Int16 = 0
    error_message: str | None = None
    resource_type: Int8 = 0
    resource_name: str = ""
    pattern_type: Annotated[Int8, "1+"] = 3
    principal: str = ""
    host: str = ""
    operation: Int8 = 0
    permission_type: Int8 = 0


class DeleteAclsFilterResult(Row, frozen=True):
    error_code: Int16 = 0
    error_message: str | None = None
    matching_acls: Sequence[DeleteAclsMatchingAcl] = ()


class DeleteAclsResponse(Message, frozen=True):
    api = Api(31, 0, 3, 2)
    throttle_time_ms: Int32 = 0
    filter_results: Sequence[DeleteAclsFilterResult] = ()


class ComponentData(Row, frozen=True):
    entity_type: str = ""
    match_type: Int8 = 0
    match: str | None = None


class DescribeClientQuotasRequest(Message, frozen=True):
    api = Api(48, 0, 1, 1)
    components: Sequence[ComponentData] = ()
    strict: Bool = False


class DescribeClientQuotasResponseEntityData(Row, frozen=True):
    entity_type: str = ""
    entity_name: str | None = None


class ValueData(Row, frozen=True):
    key: str = ""
    value: Float64 = 0.0


class DescribeClientQuotasResponseEntryData(Row, frozen=True):
    entity: Sequence[DescribeClientQuotasResponseEntityData] = ()
    values: Sequence[ValueData] = ()


class DescribeClientQuotasResponse(Message, frozen=True):
    api = Api(48, 0, 1, 1)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    entries: Sequence[DescribeClientQuotasResponseEntryData] | None = None


class AlterClientQuotasRequestEntityData(Row, frozen=True):
    entity_type: str = ""
    entity_name: str | None = None


class OpData(Row, frozen=True):
    key: str = ""
    value: Float64 = 0.0
    remove: Bool = False


class AlterClientQuotasRequestEntryData(Row, frozen=True):
    entity: Sequence[AlterClientQuotasRequestEntityData] = ()
    ops: Sequence[OpData] = ()


class AlterClientQuotasRequest(Message, frozen=True):
    api = Api(49, 0, 1, 1)
    entries: Sequence[AlterClientQuotasRequestEntryData] = ()
    validate_only: Bool = False


class AlterClientQuotasResponseEntityData(Row, frozen=True):
    entity_type: str = ""
    entity_name: str | None = None


class AlterClientQuotasResponseEntryData(Row, frozen=True):
    error_code: Int16 = 0
    error_message: str | None = None
    entity: Sequence[AlterClientQuotasResponseEntityData] = ()


class AlterClientQuotasResponse(Message, frozen=True):
    api = Api(49, 0, 1, 1)
    throttle_time_ms: Int32 = 0
    entries: Sequence[AlterClientQuotasResponseEntryData] = ()


class UserName(Row, frozen=True):
    name: str = ""


class DescribeUserScramCredentialsRequest(Message, frozen=True):
    api = Api(50, 0, 0, 0)
    users: Sequence[UserName] | None = None


class CredentialInfo(Row, frozen=True):
    mechanism: Int8 = 0
    iterations: Int32 = 0


class DescribeUserScramCredentialsResult(Row, frozen=True):
    user: str = ""
    error_code: Int16 = 0
    error_message: str | None = None
    credential_infos: Sequence[CredentialInfo] = ()


class DescribeUserScramCredentialsResponse(Message, frozen=True):
    api = Api(50, 0, 0, 0)
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    results: Sequence[DescribeUserScramCredentialsResult] = ()


class ScramCredentialDeletion(Row, frozen=True):
    name: str = ""
    mechanism: Int8 = 0


class ScramCredentialUpsertion(Row, frozen=True):
    name: str = ""
    mechanism: Int8 = 0
    iterations: Int32 = 0
    salt: bytes = b""
    salted_password: bytes = b""


class AlterUserScramCredentialsRequest(Message, frozen=True):
    api = Api(51, 0, 0, 0)
    deletions: Sequence[ScramCredentialDeletion] = ()
    upsertions: Sequence[ScramCredentialUpsertion] = ()


class AlterUserScramCredentialsResult(Row, frozen=True):
    user: str = ""
    error_code: Int16 = 0
    error_message: str | None = None


class AlterUserScramCredentialsResponse(Message, frozen=True):
    api = Api(51, 0, 0, 0)
    throttle_time_ms: Int32 = 0
    results: Sequence[AlterUserScramCredentialsResult] = ()
