"""Finds the credentials, region and endpoint for S3 in the places where the AWS tools look.

The environment takes precedence over the shared credentials file, which takes precedence over the
config file. obstore reads only the environment, so the files are read here.

The first of these sources provides the credentials: access keys in the environment, a web identity
token file, the profile, and the role of the container or EC2 instance.
"""

from __future__ import annotations

import configparser
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import urlsplit

# Ignoring one of these would silently use an identity other than the one in the profile.
_UNSUPPORTED_SETTINGS = ("role_arn", "sso_session", "sso_start_url", "login_session")
_KEY_SETTINGS = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
_ENDPOINT = re.compile(r"https?://([\w.-]+|\[[\da-fA-F:.]+\])(:\d+)?(/[\w.~%/+=-]*)?", re.ASCII)
_REGION = re.compile(r"[\w.:-]*", re.ASCII)


class AwsConfigError(Exception):
    """The AWS configuration is incomplete or cannot be read."""


@dataclass(frozen=True, slots=True)
class AwsConfig:
    """The settings for S3. Without any credentials, the container's or machine's role is used."""

    region: str = ""
    endpoint: str = ""
    ca_bundle: str = ""
    access_key_id: str = ""
    secret_access_key: str = field(default="", repr=False)
    session_token: str = field(default="", repr=False)
    credential_process: str = field(default="", repr=False)
    web_identity_token_file: str = ""
    role_arn: str = ""  # The role that is assumed with the web identity token.
    role_session_name: str = ""
    sts_endpoint: str = ""


def load_aws_config(environment: Mapping[str, str]) -> AwsConfig:
    """Resolve the settings from the environment and the shared files. Raises AwsConfigError."""
    # An environment file or a mounted secret often leaves white space at the end of a value.
    environment = {name: value.strip() for name, value in environment.items()}
    profile = _load_profile(environment)

    def find(setting: str, *variables: str) -> str:
        return next(filter(None, map(environment.get, variables)), profile.get(setting, ""))

    config = replace(
        _find_credentials(environment, profile),
        region=find("region", "AWS_REGION", "AWS_DEFAULT_REGION"),
        endpoint=find("endpoint_url", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"),
        ca_bundle=find("ca_bundle", "AWS_CA_BUNDLE"),
    )
    # obstore panics if a value cannot be part of a URL or of a header.
    _check_endpoint(config.endpoint)
    _check_endpoint(config.sts_endpoint)
    if not _REGION.fullmatch(config.region):
        raise AwsConfigError(f"{config.region!r} is not the name of a region")
    if not (config.access_key_id + config.session_token).isprintable():
        raise AwsConfigError("the AWS access key ID or session token contains a control character")
    return config


def _check_endpoint(endpoint: str) -> None:
    """Raise AwsConfigError unless an endpoint is empty or a valid URL."""
    if not endpoint:
        return
    if not endpoint.startswith(("http://", "https://")):
        raise AwsConfigError(f"the S3 endpoint {endpoint!r} must begin with https:// or http://")
    try:
        is_valid = _ENDPOINT.fullmatch(endpoint) is not None and urlsplit(endpoint).port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise AwsConfigError(
            f"the S3 endpoint {endpoint!r} is not a URL of the form https://HOST[:PORT][/PATH]"
        )


def _find_credentials(environment: Mapping[str, str], profile: Mapping[str, str]) -> AwsConfig:
    """Return the credentials of the first source that has any, in the order of the AWS tools."""

    def find(setting: str) -> str:
        return environment.get(f"AWS_{setting.upper()}") or profile.get(setting, "")

    # The parts of an access key must come from one source.
    key_id, secret, token = (environment.get(name.upper(), "") for name in _KEY_SETTINGS)
    if not key_id and not secret:
        _check_supported(environment, profile)
        if token_file := find("web_identity_token_file"):
            if not find("role_arn"):
                raise AwsConfigError("a web identity token file needs AWS_ROLE_ARN or role_arn")
            return AwsConfig(
                web_identity_token_file=token_file,
                role_arn=find("role_arn"),
                role_session_name=find("role_session_name"),
                sts_endpoint=environment.get("AWS_ENDPOINT_URL_STS")
                or environment.get("AWS_ENDPOINT_URL", ""),
            )
        if profile.get("credential_process"):
            return AwsConfig(credential_process=profile["credential_process"])
        key_id, secret, token = (profile.get(name, "") for name in _KEY_SETTINGS)
    if bool(key_id) != bool(secret):
        raise AwsConfigError("the AWS access key ID and secret access key must both be set")
    if not key_id:
        _check_role_source(environment)
    return AwsConfig(access_key_id=key_id, secret_access_key=secret, session_token=token)


def _check_supported(environment: Mapping[str, str], profile: Mapping[str, str]) -> None:
    for setting in _UNSUPPORTED_SETTINGS:
        is_web_identity = setting == "role_arn" and "web_identity_token_file" in profile
        if setting in profile and not is_web_identity:
            name = _get_profile_name(environment)
            raise AwsConfigError(
                f"the AWS profile {name!r} uses {setting}, which is not supported; use another "
                "profile with this setting: credential_process = aws configure "
                f"export-credentials --profile {name}"
            )


def _check_role_source(environment: Mapping[str, str]) -> None:
    """Raise AwsConfigError unless obstore will use the role that the AWS tools would use."""
    if environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"):
        return
    if environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI"):
        # Without the file, obstore would ignore the URI and use the role of the machine.
        if not environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"):
            raise AwsConfigError(
                "AWS_CONTAINER_CREDENTIALS_FULL_URI is supported only together with "
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"
            )
    elif environment.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        raise AwsConfigError("no AWS credentials were found in the environment or in a profile")


def _get_profile_name(environment: Mapping[str, str]) -> str:
    return environment.get("AWS_PROFILE") or environment.get("AWS_DEFAULT_PROFILE") or "default"


def _load_profile(environment: Mapping[str, str]) -> dict[str, str]:
    name = _get_profile_name(environment)
    config = _read_sections(environment, "AWS_CONFIG_FILE", "config")
    credentials = _read_sections(environment, "AWS_SHARED_CREDENTIALS_FILE", "credentials")
    section = "default" if name == "default" and name in config else f"profile {name}"
    if name != "default" and section not in config and name not in credentials:
        raise AwsConfigError(f"the AWS profile {name!r} does not exist")
    profile = config.get(section, {}) | credentials.get(name, {})
    if "aws_access_key_id" in credentials.get(name, {}):
        profile.pop("credential_process", None)  # It overrides only the keys of the config file.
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
        parser.read_string(path.read_text("utf-8-sig"))
    except FileNotFoundError, NotADirectoryError:
        return {}
    except OSError as error:
        # A service often cannot enter its home directory, and has its settings in the environment.
        if environment.get(variable) or _get_profile_name(environment) != "default":
            raise AwsConfigError(f"cannot read {path}: {error.strerror}") from None
        return {}
    except configparser.Error, UnicodeDecodeError:
        # The parser's message quotes the line, which may hold a secret.
        raise AwsConfigError(f"{path} is not a valid AWS configuration file") from None
    return {name: dict(parser[name]) for name in parser.sections()}
