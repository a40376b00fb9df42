// What the processes of a host share, if STANDIN_DRIVER names a folder.
//
// - Their memory counts against one limit for each device. A process uses the device of its first allocation.
// - A dead process keeps its memory for STANDIN_FREES_AFTER_S, and until its pinned memory is released at
//   STANDIN_UNPINS_BYTES_PER_S. No process is left to see by then.
// - Opening the device replaces a link in the folder STANDIN_LINKS, as NVIDIA's library does in /dev/char.
//
// Each process keeps a file "DEVICE-PID" with its bytes. The file's time says until when they are taken. `nvml.py` reads it too.
#pragma once

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <filesystem>
#include <fstream>
#include <functional>
#include <thread>

class Driver {
 public:
  using Bytes = std::function<int64_t()>;

  std::atomic<int64_t> others_bytes{0};

  void open(int device, Bytes allocated, Bytes pinned) {
    if (is_open_.exchange(true)) return;
    if (const char* links = getenv("STANDIN_LINKS")) {
      const auto link = std::string(links) + "/195:255";
      unlink(link.c_str());
      symlink("../nvidiactl", link.c_str());
    }
    const char* folder = getenv("STANDIN_DRIVER");
    if (folder == nullptr) return;
    folder_ = folder;
    prefix_ = std::to_string(device) + "-";
    own_ = prefix_ + std::to_string(getpid());
    count_others();
    const int fd = ::open((folder_ + "/" + own_).c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    std::thread([=, this] {
      for (;; std::this_thread::sleep_for(std::chrono::milliseconds(50))) {
        renew(fd, allocated(), pinned());
        count_others();
      }
    }).detach();
  }

 private:
  static constexpr double LEASE_S = 0.2;

  static double setting(const char* name, double otherwise) {
    const char* value = getenv(name);
    return value == nullptr ? otherwise : atof(value);
  }
  static double now_s() { return std::chrono::duration<double>(std::chrono::system_clock::now().time_since_epoch()).count(); }

  void renew(int fd, int64_t allocated, int64_t pinned) {
    char text[32];
    pwrite(fd, text, snprintf(text, sizeof text, "%20ld", allocated), 0);
    const double until_s = now_s() + LEASE_S + late_s_ + pinned / unpins_bytes_per_s_;
    const timespec until{time_t(until_s), long((until_s - time_t(until_s)) * 1e9)}, times[]{until, until};
    futimens(fd, times);
  }

  void count_others() {
    int64_t total = 0;
    std::error_code is_gone;
    for (const auto& entry : std::filesystem::directory_iterator(folder_, is_gone)) {
      const auto name = entry.path().filename().string();
      struct stat file;
      if (name == own_ || !name.starts_with(prefix_) || stat(entry.path().c_str(), &file)) continue;
      int64_t bytes = 0;
      if (file.st_mtim.tv_sec + file.st_mtim.tv_nsec / 1e9 > now_s()) std::ifstream(entry.path()) >> bytes;
      total += bytes;
    }
    others_bytes = total;
  }

  const double late_s_ = setting("STANDIN_FREES_AFTER_S", 0);
  const double unpins_bytes_per_s_ = setting("STANDIN_UNPINS_BYTES_PER_S", 9e9);
  std::atomic<bool> is_open_{false};
  std::string folder_, prefix_, own_;
};
