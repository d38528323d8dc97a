"""The one rule for the files that are never samples or weights, whatever their suffix.

They are the files that an operating system, a storage system, an editor or a tool puts beside the
user's data, such as .DS_Store, .git/HEAD, _SUCCESS or a repository's README.md.
"""

import re

LINK_SUFFIX = ".rclonelink"
"""Ends the key of a symbolic link that a mount has stored. The value is only the target's path."""

_HIDDEN_DIRECTORIES = (
    "__MACOSX",  # where the zip archives of macOS keep the attributes of their files
    "lost+found",  # ext4 and XFS
    *("$RECYCLE.BIN", "System Volume Information"),  # Windows
    *("@eaDir", "#recycle", "#snapshot"),  # Synology
    *("@Recycle", "@Recently-Snapshot"),  # QNAP
    "~snapshot",  # NetApp
    "_$azuretmpfolder$",  # Hadoop on Azure
)
_HIDDEN_PATH = re.compile(rf"/(\.|({'|'.join(map(re.escape, _HIDDEN_DIRECTORIES))})/)")
_HIDDEN_SUFFIXES = (
    "_$folder$",  # how EMR and Hadoop mark a directory
    *("._COPYING_", "_.gstmp"),  # unfinished copies of Hadoop and gsutil
    ":Zone.Identifier",  # where Windows has downloaded a file from, as Linux shows it
    LINK_SUFFIX,  # a dataset also refuses these, since it would lack their targets
)
_HIDDEN_NAME = re.compile(
    r"Thumbs\.db|[Dd]esktop\.ini"  # Windows hides these with an attribute, which a bucket lacks
    r"|_SUCCESS|_(common_)?metadata|_(started|committed)_[0-9]+"  # Spark
)
_REPOSITORY_NAME = re.compile(r"README\.md|(config|dataset_infos?|dataset_dict)\.json")


def is_hidden(key: str, prefix: str) -> bool:
    """Report whether a key is left out of the files under `prefix`.

    A directory that the prefix names hides nothing. For example, .cache/a.png is hidden under the
    prefix "", but not under ".cache/". The files that describe a repository are hidden only
    directly under the prefix, because scene-1/config.json may well be a sample.
    """
    if key.endswith(_HIDDEN_SUFFIXES) or _HIDDEN_PATH.search(f"/{key}", len(prefix)):
        return True
    start = key.rfind("/") + 1
    is_at_top = start <= len(prefix) or key[:start] == f"{prefix}/"
    return bool(_HIDDEN_NAME.fullmatch(key, start)) or (is_at_top and describes_repository(key))


def describes_repository(key: str) -> bool:
    """Report whether a file has one of the names that the Hugging Face Hub keeps for itself."""
    return bool(_REPOSITORY_NAME.fullmatch(key, key.rfind("/") + 1))
