package origin

import (
	"context"
	"errors"
	"fmt"
)

// ErrHistoryDenied is the case of ErrChanged in which the node may not look for the version.
var ErrHistoryDenied = fmt.Errorf("%w", ErrChanged)

// A refusedSearch counts as its class, a case of ErrChanged, but has the text of the store's refusal.
// Whether the object has changed is for the caller to say.
type refusedSearch struct{ class, refusal error }

func (e refusedSearch) Error() string { return e.refusal.Error() }
func (e refusedSearch) Unwrap() error { return e.class }

// A History is a [Driver] whose store can keep noncurrent versions: those that were replaced or
// deleted.
type History interface {
	// KeepsVersions reports whether the store is set up to keep them.
	KeepsVersions(ctx context.Context) (bool, error)
	// FindVersion returns the ID by which obj.Version of obj.Key can be read, whether or not it is
	// current. If the store does not have that version, either it or the read returns ErrChanged.
	FindVersion(ctx context.Context, obj Object) (id string, err error)
	// StatVersion is like Stat for the version with an ID.
	StatVersion(ctx context.Context, key, id string) (Object, error)
}

// KeepsVersions reports whether a version stays readable after it is replaced or deleted, until the
// store's own rules expire it. An error means that the node cannot tell, or may not read such versions.
func (o *Origin) KeepsVersions(ctx context.Context, dir string) (bool, error) {
	history, ok := o.driver.(History)
	if !ok {
		return false, nil
	}
	// The monitor is not told, because few nodes have this permission and no read needs it.
	keeps := false
	ask := o.readOperation(func(ctx context.Context) (err error) {
		keeps, err = history.KeepsVersions(ctx)
		return err
	})
	attempt := func() error {
		_, err := ask.run(ctx, func() {})
		return err
	}
	if err := repeat(ctx, attempt, o.monitor.inOutage); err != nil {
		return false, fmt.Errorf("%s: get the versioning status: %w", o.url, err)
	}
	if !keeps {
		return false, nil
	}
	err := o.checkVersionAccess(ctx, dir)
	return err == nil, err
}

// checkVersionAccess addresses some object in dir by its VersionID, which takes permissions of its own.
func (o *Origin) checkVersionAccess(ctx context.Context, dir string) error {
	for obj, err := range o.samples(ctx, dir) {
		if err == nil {
			obj, err = o.FindVersion(ctx, obj)
		}
		if err == nil {
			_, err = o.StatVersion(ctx, obj)
		}
		return err
	}
	return nil
}

// FindVersion returns obj with its VersionID, so that it can be read although it has been replaced or
// deleted. It returns [ErrChanged] if the store does not keep obj.Version, or does not let the node look
// for it. So may the read, if the version has expired.
func (o *Origin) FindVersion(ctx context.Context, obj Object) (Object, error) {
	history, ok := o.driver.(History)
	if !ok {
		return Object{}, o.wrap("find a version of", obj.Key, ErrChanged)
	}
	err := o.request(ctx, obj.Key, func(ctx context.Context) (err error) {
		obj.VersionID, err = history.FindVersion(ctx, obj)
		// A refusal is no fault of a store that keeps no versions, and each refuses in its own way.
		switch {
		case errors.Is(err, ErrDenied):
			return refusedSearch{ErrHistoryDenied, err}
		case errors.Is(err, ErrMisconfigured):
			return refusedSearch{ErrChanged, err}
		}
		return err
	})
	return obj, o.wrap("find a version of", obj.Key, err)
}

// StatVersion is like Stat for a result of FindVersion. It returns [ErrChanged] if that has expired.
func (o *Origin) StatVersion(ctx context.Context, obj Object) (Object, error) {
	var found Object
	err := o.request(ctx, obj.Key, func(ctx context.Context) (err error) {
		found, err = o.driver.(History).StatVersion(ctx, obj.Key, obj.VersionID)
		if errors.Is(err, ErrNotFound) || (err == nil && found.Version != obj.Version) {
			return ErrChanged
		}
		return err
	})
	return found, o.wrap("stat", obj.Key, err)
}
