package origin

import (
	"context"
	"fmt"
)

// ReadOnly is the [Writer] of a driver that cannot write. All its methods return [ErrMisconfigured].
type ReadOnly struct{}

var errReadOnly = fmt.Errorf("%w: kvd can only read this kind of store; write to an s3://, gs:// or file:// store",
	ErrMisconfigured)

// Prepare implements Writer.
func (ReadOnly) Prepare(context.Context) error { return errReadOnly }

// Inspect implements Writer.
func (ReadOnly) Inspect(context.Context, string) (Object, string, error) {
	return Object{}, "", errReadOnly
}

// Put implements Writer.
func (ReadOnly) Put(context.Context, Write, *Payload) (string, error) { return "", errReadOnly }

// Delete implements Writer.
func (ReadOnly) Delete(context.Context, Write) error { return errReadOnly }

// CreateUpload implements Writer.
func (ReadOnly) CreateUpload(context.Context, Write) (string, error) { return "", errReadOnly }

// PutPart implements Writer.
func (ReadOnly) PutPart(context.Context, Upload, Part, *Payload) (string, error) {
	return "", errReadOnly
}

// CopyPart implements Writer.
func (ReadOnly) CopyPart(context.Context, Upload, Part, Range) (string, error) {
	return "", errReadOnly
}

// Complete implements Writer.
func (ReadOnly) Complete(context.Context, Write, Upload, []Part) (string, error) {
	return "", errReadOnly
}

// Abort implements Writer.
func (ReadOnly) Abort(context.Context, Upload) error { return errReadOnly }
