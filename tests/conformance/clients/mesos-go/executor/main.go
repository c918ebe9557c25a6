// An executor with mesos-go's old driver. A task runs until it is killed. The executor answers each message of its scheduler with
// the number of its callbacks so far, followed by the message.
package main

import (
	"fmt"
	"log"
	"net"
	"os"

	"github.com/mesos/mesos-go/api/v0/executor"
	mesos "github.com/mesos/mesos-go/api/v0/mesosproto"
)

// The driver runs one callback at a time.
type callbacks struct{ registered, reregistered, launched int }

func check(_ mesos.Status, err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func (c *callbacks) Registered(executor.ExecutorDriver, *mesos.ExecutorInfo, *mesos.FrameworkInfo, *mesos.SlaveInfo) {
	c.registered++
}

func (c *callbacks) Reregistered(executor.ExecutorDriver, *mesos.SlaveInfo) { c.reregistered++ }

func (c *callbacks) LaunchTask(driver executor.ExecutorDriver, task *mesos.TaskInfo) {
	c.launched++
	check(driver.SendStatusUpdate(&mesos.TaskStatus{TaskId: task.TaskId, State: mesos.TaskState_TASK_RUNNING.Enum()}))
}

func (c *callbacks) KillTask(driver executor.ExecutorDriver, id *mesos.TaskID) {
	check(driver.SendStatusUpdate(&mesos.TaskStatus{TaskId: id, State: mesos.TaskState_TASK_KILLED.Enum()}))
}

func (c *callbacks) FrameworkMessage(driver executor.ExecutorDriver, message string) {
	check(driver.SendFrameworkMessage(
		fmt.Sprintf("registered %d, reregistered %d, launched %d: %s", c.registered, c.reregistered, c.launched, message)))
}

func (c *callbacks) Disconnected(executor.ExecutorDriver)            {}
func (c *callbacks) Shutdown(executor.ExecutorDriver)                {}
func (c *callbacks) Error(_ executor.ExecutorDriver, message string) { log.Fatal(message) }

func main() {
	// Unlike Apache's driver, this one does not read the variable itself.
	address := net.ParseIP(os.Getenv("LIBPROCESS_IP"))
	if address == nil {
		address = net.IPv4(127, 0, 0, 1)
	}
	// The test checks that the agent's log does not have this secret.
	if err := os.WriteFile(os.Args[1], []byte(os.Getenv("MESOS_SLAVE_PID")), 0o600); err != nil {
		log.Fatal(err)
	}
	config := executor.DriverConfig{Executor: &callbacks{}, HostnameOverride: "localhost", BindingAddress: address}
	driver, err := executor.NewMesosExecutorDriver(config)
	if err != nil {
		log.Fatal(err)
	}
	check(driver.Run())
}
