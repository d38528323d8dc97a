// Package internal has no code. From the lowest layer to the highest, its directories are:
//
//	base      utilities on which the SDK and the server are built
//	api       the configuration, values and errors that the layers of the SDK share
//	sdk       the implementation of the SDK, which package client wraps
//	frontend  what jobs use through the SDK: the Python agent, the mount and the local cache
//	ops       what operators use through the SDK: backups, draining and diagnostics
//
// The generators and release scripts in tools are not part of the product.
package internal
