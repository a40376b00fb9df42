// The GPUs of one node, in a file that all its processes map.
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <chrono>
#include <fstream>
#include <mutex>

#include "emulator.h"

namespace emulator {
namespace {

constexpr int MAX_PROCESSES = 256;

// A process holds a lock on the byte with its account's number. A forked child inherits that, and
// keeps its dead parent's memory in use, as it does with the driver's open files.
struct Account {
  std::atomic<int64_t> bytes[MAX_GPUS], found_dead_ms;
};
struct Node {
  Gpu gpus[MAX_GPUS];
  Account accounts[MAX_PROCESSES];
};

int open_node() {
  int fd = open((shared_folder() + "/node-" + node_name()).c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  if (fd < 0 || ftruncate(fd, sizeof(Node))) perror("cuda emulator"), abort();
  return fd;
}

int observer() {
  static int fd = open_node();
  return fd;
}

Node& node() {
  static void* mapped = mmap(nullptr, sizeof(Node), PROT_READ | PROT_WRITE, MAP_SHARED, observer(), 0);
  return *static_cast<Node*>(mapped);
}

flock lock_of(int account) {
  return {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = account, .l_len = 1};
}

// The driver takes a while to free the memory of a process that was killed.
int64_t balance(int number, int gpu) {
  Account& account = node().accounts[number];
  flock lock = lock_of(number);
  if (!account.bytes[gpu] || fcntl(observer(), F_OFD_GETLK, &lock) || lock.l_type != F_UNLCK)
    return account.bytes[gpu];
  auto now = std::chrono::system_clock::now().time_since_epoch();
  int64_t now_ms = std::chrono::duration_cast<std::chrono::milliseconds>(now).count(), never = 0;
  account.found_dead_ms.compare_exchange_strong(never, now_ms);
  if (now_ms - account.found_dead_ms >= setting("RELEASE_MS", 500)) account.bytes[gpu] = 0;
  return account.bytes[gpu];
}

Account& own_account() {
  static pid_t owner = getpid();
  static Account* own = [] {
    int fd = open_node();
    for (int number = 0; number < MAX_PROCESSES; number++) {
      bool is_empty = true;
      for (int gpu = 0; gpu < MAX_GPUS; gpu++) is_empty &= !balance(number, gpu);
      if (flock lock = lock_of(number); is_empty && !fcntl(fd, F_OFD_SETLK, &lock)) {
        node().accounts[number].found_dead_ms = 0;
        atexit([] {
          if (getpid() == owner)
            for (auto& bytes : own_account().bytes) bytes = 0;
        });
        return &node().accounts[number];
      }
    }
    fputs("cuda emulator: too many processes\n", stderr), abort();
  }();
  return *own;
}

}  // namespace

long setting(const char* name, long otherwise) {
  const char* text = getenv((std::string("CUDA_EMULATOR_") + name).c_str());
  return text && *text ? atol(text) : otherwise;
}

// Static objects are never destroyed anywhere here, because the streams' threads outlive `main`.
const std::string& shared_folder() {
  static auto& folder = *new std::string(getenv("CUDA_EMULATOR_DIR") ?: "");
  if (folder.empty()) fputs("cuda emulator: set CUDA_EMULATOR_DIR to a folder\n", stderr), abort();
  return folder;
}

const std::string& node_name() {
  static auto& name = *new std::string(getenv("CUDA_EMULATOR_NODE") ?: "0");
  return name;
}

void log(const std::string& text) {
  std::ofstream(shared_folder() + "/log", std::ios::app) << std::to_string(getpid()) + " " + text + "\n";
}

int num_gpus() { return setting("DEVICES", 2); }
int64_t capacity() { return setting("MEMORY_MB", 4096) << 20; }
Gpu& shared_state(int gpu) { return node().gpus[gpu]; }

std::string uuid_of(int gpu) {
  char text[48];
  unsigned of_node = std::hash<std::string>()(node_name());
  snprintf(text, sizeof text, "GPU-%08x-0000-4000-8000-%012x", of_node, gpu);
  return text;
}

int64_t bytes_in_use(int gpu) {
  int64_t total = 0;
  for (int number = 0; number < MAX_PROCESSES; number++) total += balance(number, gpu);
  return total;
}

bool take_memory(int gpu, int64_t bytes) {
  own_account().bytes[gpu] += bytes;
  if (bytes <= 0 || bytes_in_use(gpu) <= capacity()) return true;
  own_account().bytes[gpu] -= bytes;
  return false;
}

}  // namespace emulator
