package urlmodel

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// ErrUnclassified marks the failure of a front end that does not say which of the SDK's errors it has met.
// It passes for any expected error except [kvd.ErrNotFound].
var ErrUnclassified = errors.New("the front end failed")

// ErrNeverWritten is the result of a flush through kvctl, which unlike the SDK reports a URL under which the
// cluster has never accepted a write.
var ErrNeverWritten = errors.New("the cluster has never accepted a write under the URL")

// A Session is a URL that a user has opened. Keys are relative to it. An empty tag selects the current objects.
type Session interface {
	Get(ctx context.Context, tag, key string) (string, error)
	// List returns the size of every object, by key.
	List(ctx context.Context, tag string) (map[string]int, error)
	// Walk is like List for the current objects, but lists one directory at a time.
	Walk(ctx context.Context) (map[string]int, error)
	Put(ctx context.Context, key, value string) error
	Delete(ctx context.Context, key string) error
	Flush(ctx context.Context) error
	// Tag names a new revision, and returns its ID.
	Tag(ctx context.Context, name string) (string, error)
	DeleteTag(ctx context.Context, name string) error
	Tags(ctx context.Context) ([]string, error)
	// SDK returns a client of the same user and URL, for the calls that not every front end has.
	SDK() *core.Client
	Close() error
}

// OpenSDK opens a Session with the Go SDK.
func OpenSDK(ctx context.Context, cfg core.Config) (Session, error) {
	c, err := core.Dial(ctx, cfg)
	if err != nil {
		return nil, err
	}
	return NewSession(c), nil
}

// NewSession returns a Session that uses c, and closes it.
func NewSession(c *core.Client) Session { return sdkSession{c} }

type sdkSession struct{ *core.Client }

func (s sdkSession) at(ctx context.Context, tag string) (*core.Client, error) {
	if tag == "" {
		return s.Client, nil
	}
	return s.At(ctx, tag)
}

func (s sdkSession) Get(ctx context.Context, tag, key string) (string, error) {
	view, err := s.at(ctx, tag)
	if err != nil {
		return "", err
	}
	value, err := view.Get(ctx, []byte(key))
	return string(value.Data), err
}

func (s sdkSession) List(ctx context.Context, tag string) (map[string]int, error) {
	view, err := s.at(ctx, tag)
	if err != nil {
		return nil, err
	}
	return list(ctx, view, core.KeysOnly())
}

func (s sdkSession) Walk(ctx context.Context) (map[string]int, error) {
	// The session's own maximum age still applies.
	likeAMount := s.CacheListings(time.Hour)
	return list(ctx, likeAMount, core.KeysOnly(), core.Delimiter([]byte("/")))
}

// list descends into the directories that a listing with the given options returns.
func list(ctx context.Context, c *core.Client, opts ...core.ListOption) (map[string]int, error) {
	sizes := map[string]int{}
	for pending := []string{""}; len(pending) > 0; pending = pending[1:] {
		previous := ""
		for item, err := range c.List(ctx, []byte(pending[0]), opts...) {
			key := string(item.Key)
			switch {
			case err != nil:
				return nil, err
			case key <= previous:
				return nil, errors.New("the listing has " + key + " after " + previous)
			case item.IsPrefix:
				pending = append(pending, key)
			default:
				sizes[key] = int(item.Size)
			}
			previous = key
		}
	}
	return sizes, nil
}

func (s sdkSession) Put(ctx context.Context, key, value string) error {
	_, err := s.Client.Put(ctx, []byte(key), []byte(value))
	return err
}

func (s sdkSession) Delete(ctx context.Context, key string) error {
	_, err := s.Client.Delete(ctx, []byte(key))
	return err
}

func (s sdkSession) Flush(ctx context.Context) error { return s.Client.Flush(ctx, nil, nil) }

func (s sdkSession) SDK() *core.Client { return s.Client }

func (s sdkSession) Tag(ctx context.Context, name string) (string, error) {
	return s.Client.Tag(ctx, name, "")
}

func (s sdkSession) Tags(ctx context.Context) ([]string, error) {
	revisions, err := s.Revisions(ctx)
	var tags []string
	for _, r := range revisions {
		tags = append(tags, r.Tags...)
	}
	return tags, err
}
