package client

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// CopyPrefix copies each key that starts with src, and replaces that part of the key with dst. For
// example, CopyPrefix(ctx, "a/", "b/") copies "a/x" to "b/x". It returns the number of keys that
// now have their copy. The options apply to each copy, as in [Client.Copy].
//
// CopyPrefix changes nothing, and returns [ErrInvalid], if one prefix starts with the other, if
// either is ambiguous as described for [Client.DeletePrefix], or if the origin has names under src
// that [Client.List] omits.
//
// The call is not atomic. After an error, or once ctx is canceled, repeat it to finish the job. It
// does not write a key again that already matches. If ctx has no deadline, Config.CallTimeout
// applies to each request.
//
// In a namespace with an origin, the keys are copied in the order of their writes, so that a
// completion marker follows its checkpoint. If the call replaces keys, it first deletes those of
// its later targets that may mark them as complete.
func (c *Client) CopyPrefix(ctx context.Context, src, dst []byte, opts ...WriteOption) (copied int64, err error) {
	return c.transfer(ctx, "Copy", c.core.CopyTree, src, dst, core.UnambiguousPrefix, opts)
}

// CopyLiteralPrefix is like [Client.CopyPrefix], but accepts ambiguous prefixes.
func (c *Client) CopyLiteralPrefix(ctx context.Context, src, dst []byte, opts ...WriteOption) (int64, error) {
	return c.transfer(ctx, "Copy", c.core.CopyTree, src, dst, core.LiteralPrefix, opts)
}

// RenamePrefix is like [Client.CopyPrefix], but keeps the modification times, and then removes the
// sources as [Client.DeletePrefix] does. It returns how many it has removed. At every moment, each
// value is under at least one of its two keys. A source that is rewritten after its copy remains.
func (c *Client) RenamePrefix(ctx context.Context, src, dst []byte, opts ...WriteOption) (renamed int64, err error) {
	return c.transfer(ctx, "Rename", c.core.RenameTree, src, dst, core.UnambiguousPrefix, opts)
}

// RenameLiteralPrefix is like [Client.RenamePrefix], but accepts ambiguous prefixes.
func (c *Client) RenameLiteralPrefix(ctx context.Context, src, dst []byte, opts ...WriteOption) (int64, error) {
	return c.transfer(ctx, "Rename", c.core.RenameTree, src, dst, core.LiteralPrefix, opts)
}

// UploadPrefix is like [Client.CopyPrefix] for the files in a local directory and below it. A file's
// key is the prefix followed by its relative path. UploadPrefix follows symbolic links, and skips
// files such as sockets.
//
// In a namespace with an origin, the prefix must not end in a letter or digit. Likely completion
// markers there arrive after the rest of their directory. Those are ".metadata", "_SUCCESS",
// "commit_success.txt" and the newest file of each directory.
func (c *Client) UploadPrefix(ctx context.Context, dir string, prefix []byte, opts ...WriteOption) (int64, error) {
	tree := core.Tree{Source: dir, Target: string(prefix)}
	uploaded, err := c.core.UploadTree(ctx, tree, core.TreeOptions{Write: unwrap(opts)})
	if err != nil {
		err = fmt.Errorf("upload %s: %w", parse.Quote(dir), err)
	}
	return uploaded, err
}

type transferFunc func(context.Context, *core.Client, core.Tree, core.TreeOptions) (int64, error)

func (c *Client) transfer(
	ctx context.Context, verb string, run transferFunc, src, dst []byte, mode core.PrefixMode, opts []WriteOption,
) (int64, error) {
	tree := core.Tree{Source: string(src), Target: string(dst), Mode: mode}
	keys, err := run(ctx, c.core, tree, core.TreeOptions{Write: unwrap(opts)})
	if errors.Is(err, core.ErrAmbiguousPrefix) {
		err = fmt.Errorf("%w, or call %sLiteralPrefix", err, verb)
	}
	if err != nil {
		err = fmt.Errorf("%s prefix %s: %w", strings.ToLower(verb), parse.Quote(tree.Source), err)
	}
	return keys, err
}
