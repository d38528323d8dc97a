package auth

import (
	"encoding/hex"
	"errors"
	"log/slog"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// rootTokensFile lists the hashes of the root tokens that a node has had, oldest first. It is not
// among datadir.NodeFiles, so it outlasts the node's identity.
const rootTokensFile = "root-tokens.json"

// ErrRootTokenReplaced means that a node was given a root token that another has since replaced.
var ErrRootTokenReplaced = errors.New("this root token has been replaced, and must not become valid again; " +
	"put the current one in the file, or a new one from kvctl token generate")

// RecordRootToken records in a data directory that token, unless it is nil, replaces the node's
// earlier root tokens. It returns [ErrRootTokenReplaced] if token is one of those, as it is after
// someone has deployed an old copy of the credentials.
func RecordRootToken(fs vfs.FS, dir string, token *meta.Token, log *slog.Logger) error {
	if token == nil {
		return nil
	}
	path := fs.PathJoin(dir, rootTokensFile)
	var hashes []string
	err := datadir.ReadRecord(fs, path, &hashes)
	if errors.Is(err, datadir.ErrDamaged) {
		log.Warn("lost the list of replaced root tokens; check that this node has the current one", "err", err)
	} else if err != nil {
		return err
	}
	hash := hex.EncodeToString(token.Record.GetSecretSha256())
	switch slices.Index(hashes, hash) {
	case -1:
		return datadir.WriteRecord(fs, path, append(hashes, hash))
	case len(hashes) - 1:
		return nil
	}
	return ErrRootTokenReplaced
}

// RootTokenFingerprint returns a few digits of the root token's hash, or "" if there is no such token. A node with a
// new data directory cannot know that its token was replaced, so health checks compare those of all nodes.
func (c Credentials) RootTokenFingerprint() string {
	if c.RootToken == nil {
		return ""
	}
	return hex.EncodeToString(c.RootToken.Record.GetSecretSha256()[:4])
}
