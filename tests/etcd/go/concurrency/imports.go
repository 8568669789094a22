// Package concurrency gets etcd's own test files by an overlay. These imports keep what they need in go.mod.
package concurrency

import (
	_ "github.com/stretchr/testify/require"
	_ "go.etcd.io/etcd/client/pkg/v3/testutil"
	_ "go.etcd.io/etcd/client/v3/concurrency"
)
