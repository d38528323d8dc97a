package origin

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
)

// ErrNotAtomic means that a store cannot check the condition of a write as a part of it.
var ErrNotAtomic = errors.New("the store cannot check a condition atomically")

// Create writes an object unless its key exists, in which case it returns [ErrConflict]. That includes the
// result of an earlier attempt. Unlike Put, it relies on the store alone, so of several concurrent calls at
// most one succeeds if CheckCreate does.
func (o *Origin) Create(ctx context.Context, key string, data []byte) error {
	if err := CheckWriteKey(key); err != nil {
		return o.wrap("create", key, err)
	}
	_, err := o.create(ctx, key, data)
	return o.wrap("create", key, err)
}

func (o *Origin) create(ctx context.Context, key string, data []byte) (version string, err error) {
	c := change{
		Write:   Write{Key: key, ID: rand.Text(), Exclusive: true},
		timeout: o.writeTimeouts.start(writeTimeout),
		send: func(ctx context.Context, w Write) (string, error) {
			payload := newPayload(ctx, data)
			defer payload.revoke()
			version, err := o.driver.Put(ctx, w, payload)
			if errors.Is(err, ErrChanged) {
				return "", ErrConflict
			}
			return version, err
		},
	}
	attempt := func() (err error) {
		version, err = o.send(ctx, c)
		return err
	}
	err = repeat(ctx, attempt, o.monitor.inOutage)
	return version, err
}

// CheckCreate creates a hidden object twice. It returns [ErrNotAtomic] unless the store refuses the second.
func (o *Origin) CheckCreate(ctx context.Context) error {
	key := UploadDir + "/probe-" + rand.Text()
	version, err := o.create(ctx, key, []byte("1"))
	if err != nil && !errors.Is(err, ErrConflict) { // the answer to a first attempt can have been an error
		return o.wrap("create", key, err)
	}
	_, err = o.create(ctx, key, []byte("2"))
	if version != "" {
		// A probe that remains is hidden and small.
		_ = o.delete(ctx, Write{Key: key, Approve: func(Object, string) error { return nil }})
	}
	switch {
	case err == nil:
		return fmt.Errorf("%w: it ignores the condition", ErrNotAtomic)
	case errors.Is(err, ErrConflict):
		return nil
	}
	return o.wrap("create", key, err)
}

// RequirePermit makes the origin call await just before each request that writes, and give the request up if
// that fails. Call it before any other method.
func (o *Origin) RequirePermit(await func(context.Context) error) { o.awaitPermit = await }
