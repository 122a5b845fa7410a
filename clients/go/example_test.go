package evenkeel_test

import (
	"context"
	"fmt"
	"time"

	"evenkeel"
)

func Example_records() {
	ctx := context.Background()
	client, err := evenkeel.New()
	check(err)
	defer client.Close()

	written, err := client.Put(ctx, "config/limit", []byte("10"), evenkeel.IfAbsent(), evenkeel.WithTTL(time.Hour))
	check(err)
	watch, err := client.Watch(ctx, "config/")
	check(err)
	_, err = client.Update(ctx, "config/limit", []byte("20"), evenkeel.IfRevision(written.Revision))
	check(err)

	for record, err := range client.List(ctx, "config/") {
		check(err)
		fmt.Printf("%s is %s\n", record.Key, record.Value)
	}
	for change, err := range watch.Changes(ctx) {
		check(err)
		fmt.Println(change.Key, "has version", change.Version)
		break // ends the stream; another loop continues here
	}
	// Output:
	// config/limit is 20
	// config/limit has version 2
}

func Example_leases() {
	ctx := context.Background()
	client, err := evenkeel.New()
	check(err)
	defer client.Close()

	session, err := client.NewSession() // its records vanish with this process
	check(err)
	defer session.Close(ctx)
	_, err = session.Put(ctx, "services/web-1", []byte("10.0.0.7:80"))
	check(err)

	check(client.Colocate(ctx, "orders/", 1)) // once, with the role operate
	lock, err := client.LockKey(ctx, "orders/42/lock")
	check(err)
	defer lock.Unlock(ctx)
	_, err = lock.Batch(lock.Context(), evenkeel.OpPut("orders/42/item", []byte("tea")), evenkeel.OpIncrement("orders/42/total", 4))
	check(err)

	check(client.Colocate(ctx, "scheduler/", 0)) // so that the leader can write keys under it
	leadership, err := client.Campaign(ctx, "scheduler/leader", []byte("10.0.0.7:80"))
	check(err)
	defer leadership.Resign(ctx)
	for leader, err := range client.Observe(ctx, "scheduler/leader") {
		check(err)
		fmt.Printf("%s leads\n", leader.Value) // leader is nil while nobody does
		break
	}
	// Output:
	// 10.0.0.7:80 leads
}

func Example_pools() {
	ctx := context.Background()
	client, err := evenkeel.New()
	check(err)
	defer client.Close()

	member, err := client.Join(ctx, "mailboxes", 4, evenkeel.Callbacks{
		Load: func(ctx context.Context, grant *evenkeel.Grant) error {
			return start(ctx, grant) // ctx ends when the shard has to go
		},
		Unload: func(_ context.Context, grant *evenkeel.Grant) {
			awaitStopped(grant) // the shard passes on when this returns
		},
	})
	check(err)
	defer member.Leave(ctx)

	report, err := client.Rebalance(ctx) // moves the partitions' leaders, with the role operate
	check(err)
	fmt.Println(report.Result)
	// Output:
	// COMPLETED
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func start(context.Context, *evenkeel.Grant) error { return nil }
func awaitStopped(*evenkeel.Grant)                 {}
