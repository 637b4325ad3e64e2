"""Finds the credentials, region and endpoint for S3 in the places where the AWS tools look.

The environment takes precedence over the shared credentials file, which takes precedence over the
config file. obstore reads only the environment, so the files are read here.
"""

from __future__ import annotations

import configparser
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

# Ignoring one of these would silently use an identity other than the one in the profile.
_UNSUPPORTED_SETTINGS = ("role_arn", "credential_process", "sso_session", "sso_start_url")
_ROLE_VARIABLES = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)


class AwsConfigError(Exception):
    """The AWS configuration is incomplete or cannot be read."""


@dataclass(frozen=True, slots=True)
class AwsConfig:
    """The settings for S3. Without an access key, the role of the container or machine is used."""

    region: str = ""
    endpoint: str = ""
    ca_bundle: str = ""
    access_key_id: str = ""
    secret_access_key: str = field(default="", repr=False)
    session_token: str = field(default="", repr=False)


def load_aws_config(environment: Mapping[str, str]) -> AwsConfig:
    """Resolve the settings from the environment and the shared files. Raises AwsConfigError."""
    profile = _load_profile(environment)

    def find(setting: str, *variables: str) -> str:
        return next(filter(None, map(environment.get, variables)), profile.get(setting, ""))

    # The parts of a credential must come from one source.
    names = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
    key_id, secret, token = (environment.get(name.upper(), "") for name in names)
    if not key_id and not secret:
        if unsupported := [name for name in _UNSUPPORTED_SETTINGS if name in profile]:
            raise AwsConfigError(
                f"the AWS profile uses {unsupported[0]}, which is not supported; export its "
                "credentials with: aws configure export-credentials --format env"
            )
        key_id, secret, token = (profile.get(name, "") for name in names)
    if bool(key_id) != bool(secret):
        raise AwsConfigError("the AWS access key ID and secret access key must both be set")
    is_metadata_disabled = environment.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true"
    if not key_id and is_metadata_disabled and not any(map(environment.get, _ROLE_VARIABLES)):
        raise AwsConfigError("no AWS credentials were found in the environment or in a profile")
    endpoint = find("endpoint_url", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
    if endpoint and not endpoint.startswith(("http://", "https://")):
        raise AwsConfigError(f"the S3 endpoint {endpoint!r} must begin with https:// or http://")
    return AwsConfig(
        region=find("region", "AWS_REGION", "AWS_DEFAULT_REGION"),
        endpoint=endpoint,
        ca_bundle=find("ca_bundle", "AWS_CA_BUNDLE"),
        access_key_id=key_id,
        secret_access_key=secret,
        session_token=token,
    )


def _load_profile(environment: Mapping[str, str]) -> dict[str, str]:
    name = environment.get("AWS_PROFILE") or "default"
    config = _read_sections(environment, "AWS_CONFIG_FILE", "config")
    credentials = _read_sections(environment, "AWS_SHARED_CREDENTIALS_FILE", "credentials")
    section = "default" if name == "default" and name in config else f"profile {name}"
    if name != "default" and section not in config and name not in credentials:
        raise AwsConfigError(f"the AWS profile {name!r} does not exist")
    profile = config.get(section, {}) | credentials.get(name, {})
    # A `services` section holds the endpoint of each service as an indented block.
    for line in config.get(f"services {profile.get('services')}", {}).get("s3", "").splitlines():
        setting, _, value = line.partition("=")
        if setting.strip() == "endpoint_url":
            profile["endpoint_url"] = value.strip()
    return profile


def _read_sections(
    environment: Mapping[str, str], variable: str, file_name: str
) -> dict[str, dict[str, str]]:
    default = Path(environment.get("HOME") or "~", ".aws", file_name)
    path = Path(environment.get(variable) or default).expanduser()
    parser = configparser.RawConfigParser()
    try:
        parser.read_string(path.read_text("utf-8"))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError as error:
        # A service often cannot enter its home directory, and has its settings in the environment.
        if environment.get(variable) or environment.get("AWS_PROFILE"):
            raise AwsConfigError(f"cannot read {path}: {error.strerror}") from None
        return {}
    except (configparser.Error, UnicodeDecodeError):
        # The parser's message quotes the line, which may hold a secret.
        raise AwsConfigError(f"{path} is not a valid AWS configuration file") from None
    return {name: dict(parser[name]) for name in parser.sections()}
