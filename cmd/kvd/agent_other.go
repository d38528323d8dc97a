//go:build !linux

package main

func runAgent() int { return exitUsage }
