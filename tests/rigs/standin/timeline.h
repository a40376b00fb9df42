// The order of work on the stand-in's streams, and a race detector on top of it.
//
// Kernels run at once, but each is stamped with its stream's vector clock. Two accesses to the same bytes race if one writes and no event
// or host wait orders them. That is reported every time, not only when the timing is unlucky.
#pragma once

#include <ATen/core/Tensor.h>

#include <map>
#include <mutex>
#include <set>

using StreamKey = std::pair<int, c10::StreamId>;
using Clock = std::map<StreamKey, uint64_t>;  // how much of each stream's work is known to be complete

inline StreamKey key_of(const c10::Stream& stream) { return {stream.device_index(), stream.id()}; }

class Timeline {
 public:
  std::atomic<int64_t> allocated_bytes{0}, peak_bytes{0};

  void allocated(const void* data, size_t size, StreamKey stream) {
    const std::lock_guard held(lock_);
    if (data == nullptr || !blocks_.emplace(data, Block{size, stream}).second) return;
    peak_bytes = std::max<int64_t>(peak_bytes, allocated_bytes += size);
  }

  // CUDA's caching allocator hands a freed block to the next allocation on its own stream, and waits only for the recorded streams.
  void freed(const void* data) {
    const std::lock_guard held(lock_);
    const auto found = blocks_.extract(data);
    if (found.empty()) return;
    const auto& block = found.mapped();
    for (const auto& access : block.accesses) {
      const auto has_waited = [&](StreamKey stream) { return precedes(access, stream); };
      if (!has_waited(block.stream) && std::none_of(block.recorded.begin(), block.recorded.end(), has_waited)) {
        fault_ = "memory was freed while " + access.what + " may still use it on another stream; call record_stream";
      }
    }
    allocated_bytes -= block.size;
  }

  void record_stream(const void* data, StreamKey stream) {
    const std::lock_guard held(lock_);
    if (const auto found = blocks_.find(data); found != blocks_.end()) found->second.recorded.insert(stream);
  }

  void access(const at::Tensor& tensor, bool writes, StreamKey stream, const std::string& what) {
    const std::lock_guard held(lock_);
    TORCH_CHECK(fault_.empty(), "race: ", std::exchange(fault_, ""));
    const auto found = blocks_.find(tensor.storage().data());
    if (found == blocks_.end() || tensor.numel() == 0) return;
    int64_t last = tensor.storage_offset();
    for (int64_t dim = 0; dim < tensor.dim(); ++dim) last += (tensor.size(dim) - 1) * tensor.stride(dim);
    const auto size = tensor.element_size();
    const Access next{tensor.storage_offset() * size, (last + 1) * size, writes, stream, ++clocks_[stream][stream], what};
    auto& accesses = found->second.accesses;
    for (const auto& old : accesses) {
      const bool conflicts = old.begin < next.end && next.begin < old.end && (old.writes || writes);
      TORCH_CHECK(!conflicts || precedes(old, stream), "race: ", what, " does not wait for ", old.what, " on another stream");
    }
    std::erase_if(accesses, [&](const Access& old) {
      const bool is_covered = old.stream == stream && next.begin <= old.begin && old.end <= next.end && writes >= old.writes;
      return is_covered || old.tick <= host_[old.stream];
    });
    accesses.push_back(next);
  }

  Clock now(StreamKey stream) {
    const std::lock_guard held(lock_);
    return clocks_[stream];
  }

  Clock now_on_device(int device) {
    const std::lock_guard held(lock_);
    Clock all;
    for (const auto& [stream, clock] : clocks_) {
      if (stream.first == device) join(all, clock);
    }
    return all;
  }

  void stream_waits(StreamKey stream, const Clock& clock) {
    const std::lock_guard held(lock_);
    join(clocks_[stream], clock);
  }

  Clock host_waits(const Clock& clock) {
    const std::lock_guard held(lock_);
    join(host_, clock);
    return host_;
  }

 private:
  struct Access {
    int64_t begin, end;
    bool writes;
    StreamKey stream;
    uint64_t tick;
    std::string what;
  };
  struct Block {
    size_t size;
    StreamKey stream;
    std::set<StreamKey> recorded;
    std::vector<Access> accesses;
  };

  static void join(Clock& into, const Clock& other) {
    for (const auto& [stream, tick] : other) into[stream] = std::max(into[stream], tick);
  }
  bool precedes(const Access& access, StreamKey stream) {
    return access.tick <= std::max(clocks_[stream][access.stream], host_[access.stream]);
  }

  std::mutex lock_;
  std::map<const void*, Block> blocks_;
  std::map<StreamKey, Clock> clocks_;
  Clock host_;
  std::string fault_;  // found in a destructor, and raised by the next kernel
};
