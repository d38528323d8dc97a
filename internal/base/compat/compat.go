// Package compat lists the versions of kvd's protocols and stored formats, and checks them.
//
// A check comes before any change, and its error names both versions and a remedy. Whatever states
// no version has version 0, which no build supports. docs/reference/compatibility.md has the rules.
package compat

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
)

var (
	// ErrIncompatible is client.ErrIncompatible, which also stands for a server that is not kvd.
	ErrIncompatible = errors.New("incompatible")
	// ErrVersion is the case of ErrIncompatible in which a check has failed. Retrying does not help.
	ErrVersion = fmt.Errorf("%w", ErrIncompatible)
)

type versionError string

func (e versionError) Error() string { return string(e) }
func (versionError) Unwrap() error   { return ErrVersion }

// A Range holds the versions from Min to Max, inclusive.
type Range struct{ Min, Max uint32 }

// Only returns the range that holds one version.
func Only(version uint32) Range { return Range{Min: version, Max: version} }

// ParseRange is the inverse of [Range.Encode]. It returns the zero Range for any other text.
func ParseRange(text string) Range {
	first, last, _ := strings.Cut(text, "-")
	oldest, oldestErr := strconv.ParseUint(first, 10, 32)
	newest, newestErr := strconv.ParseUint(last, 10, 32)
	if oldestErr != nil || newestErr != nil || oldest > newest {
		return Range{}
	}
	return Range{Min: uint32(oldest), Max: uint32(newest)}
}

// Encode returns the range as MIN-MAX.
func (r Range) Encode() string { return fmt.Sprintf("%d-%d", r.Min, r.Max) }

// String describes the range for a message.
func (r Range) String() string {
	if r.Min == r.Max {
		return fmt.Sprint(r.Max)
	}
	return fmt.Sprintf("%d to %d", r.Min, r.Max)
}

// CheckProtocol returns an error unless two processes have a version in common. It takes the name
// and the range of each, in either order.
func CheckProtocol(a string, aRange Range, b string, bRange Range) error {
	const message = "%s has protocol %v, but %s supports %v; upgrade %[1]s"
	switch {
	case aRange.Max < bRange.Min:
		return versionError(fmt.Sprintf(message, a, aRange, b, bRange))
	case bRange.Max < aRange.Min:
		return versionError(fmt.Sprintf(message, b, bRange, a, aRange))
	}
	return nil
}

// A Format has the versions of a stored format that this build reads.
type Format struct {
	Range
	// IfOlder and IfNewer are the remedies for a version outside the range.
	IfOlder, IfNewer string
}

// Check returns an error unless this build reads the given version. name says what has that version.
func (f Format) Check(name string, version uint32) error {
	const message = "%s has format %d, but this kvd supports %v; %s"
	switch {
	case version < f.Min:
		return versionError(fmt.Sprintf(message, name, version, f.Range, f.IfOlder))
	case version > f.Max:
		return versionError(fmt.Sprintf(message, name, version, f.Range, f.IfNewer))
	}
	return nil
}

// HeaderKey is the gRPC metadata key of the caller's encoded [Protocol]. Every request has it,
// because gRPC reconnects transparently, and the node may have been replaced since the previous one.
const HeaderKey = "kvd-protocol"

// Header adds [HeaderKey] to the requests of a connection. Pass it to grpc.WithPerRPCCredentials.
type Header struct{}

var header = map[string]string{HeaderKey: Protocol.Encode()}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (Header) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return header, nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (Header) RequireTransportSecurity() bool { return false }
