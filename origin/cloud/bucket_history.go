package cloud

import (
	"context"

	"github.com/kvd-io/kvd/origin"
)

// A historyAPI is an api whose store can keep versions. Its methods are those of origin.History, and its
// get honors a range's VersionID.
type historyAPI interface {
	keepsVersions(ctx context.Context) (bool, error)
	findVersion(ctx context.Context, obj origin.Object) (id string, err error)
}

func (b *bucket) KeepsVersions(ctx context.Context) (keeps bool, err error) {
	history, ok := b.api.(historyAPI)
	if !ok {
		return false, nil
	}
	err = b.authorized(ctx, func() (err error) {
		keeps, err = history.keepsVersions(ctx)
		return err
	})
	return keeps, err
}

func (b *bucket) FindVersion(ctx context.Context, obj origin.Object) (id string, err error) {
	history, ok := b.api.(historyAPI)
	if !ok {
		return "", origin.ErrChanged
	}
	obj.Key = b.prefix + obj.Key
	err = b.authorized(ctx, func() (err error) {
		id, err = history.findVersion(ctx, obj)
		return err
	})
	return id, err
}

func (b *bucket) StatVersion(ctx context.Context, key, id string) (obj origin.Object, err error) {
	err = b.authorized(ctx, func() (err error) {
		obj, _, err = b.api.head(ctx, b.prefix+key, id)
		return err
	})
	if err != nil {
		return origin.Object{}, err
	}
	obj.Key = key
	obj.VersionID = id
	return b.withTags(ctx, obj)
}
