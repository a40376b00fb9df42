// A simulated accelerator: host memory and CPU kernels behind torch's PrivateUse1 interface, with CUDA's rules enforced.
//
// - Streams that touch the same bytes must be ordered by events (timeline.h).
// - An asynchronous copy to pinned memory arrives only when the host waits for it. The source of one from pinned memory must not change
//   until then. Copies of unpinned memory block, and are counted.
// - After `fail`, every kernel, copy, wait and query raises that error, as after an assertion or an ECC error.
// - Beside a hung kernel, other threads get neither memory nor a stream, and the default stream never finishes. CUDA might block instead.
// - Kernels refuse host tensors. New memory holds garbage. A norm depends on the tensor's alignment.
// - One copy engine serves a stream's consecutive copies to the host without a break. The longest such burst on a side stream is counted.
// - `set_limit` bounds the memory of this process. After `set_noise`, backward kernels never repeat their last bits.
// - Processes may share a device, whose driver frees their memory late (driver.h).
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/enum_tag.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/resize_native.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <array>
#include <atomic>
#include <deque>
#include <map>
#include <mutex>
#include <random>
#include <thread>

#include "driver.h"
#include "timeline.h"

namespace {

constexpr auto KIND = c10::DeviceType::PrivateUse1;
constexpr c10::DeviceIndex NUM_DEVICES = 3;

thread_local c10::DeviceIndex current_device = 0;
thread_local std::array<c10::StreamId, NUM_DEVICES> current_stream{};
std::atomic<bool> is_used{false};
std::atomic<int64_t> num_waits{0}, pinned_bytes{0}, unpinned_bytes{0};
std::atomic<int64_t> burst_bytes{0}, limit_bytes{INT64_MAX};
std::atomic<double> noise{0};
Timeline& timeline = *new Timeline;  // never destroyed: tensors are freed until the process ends

std::string sticky_error;
std::atomic<bool> has_failed{false};
std::atomic<std::thread::id> hung_thread{};  // the one whose kernel hangs

void require_working() { TORCH_CHECK(!has_failed, sticky_error); }

bool is_beside_hung_kernel() {
  const auto hung = hung_thread.load();
  return hung != std::thread::id() && hung != std::this_thread::get_id();
}

c10::Stream stream_of(c10::Device device) {
  const auto index = device.has_index() ? device.index() : current_device;
  return c10::Stream(c10::Stream::UNSAFE, c10::Device(KIND, index), current_stream.at(index));
}

void touch(const at::Tensor& tensor, bool writes, const std::string& what) {
  require_working();
  timeline.access(tensor, writes, key_of(stream_of(tensor.device())), what);
}

// Memory

std::mutex pinned_lock;
auto& pinned = *new std::map<const char*, size_t>;
Driver& driver = *new Driver;

int64_t locked_bytes() {
  const std::lock_guard<std::mutex> held(pinned_lock);
  int64_t total = 0;
  for (const auto& [start, size] : pinned) total += size;
  return total;
}

// Like torch's allocator, the driver keeps what this process has had at its peak.
void require_room(int64_t size) {
  if (size) driver.open(current_device, [] { return timeline.peak_bytes.load(); }, locked_bytes);
  const auto free_bytes = limit_bytes - driver.others_bytes - timeline.allocated_bytes;
  TORCH_CHECK_WITH(OutOfMemoryError, size <= free_bytes, "CUDA out of memory. Tried to allocate ", size, " bytes");
}

struct Memory final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    is_used = true;
    TORCH_CHECK(!size || !is_beside_hung_kernel(), "memory was allocated beside a hung kernel");
    require_room(size);
    const c10::Device device(KIND, current_device);
    void* data = size ? memset(aligned_alloc(512, (size + 511) / 512 * 512), 0xFF, size) : nullptr;
    timeline.allocated(data, size, key_of(stream_of(device)));
    return {data, data, &release, device};
  }
  static void release(void* data) {
    timeline.freed(data);
    free(data);
  }
  c10::DeleterFnPtr raw_deleter() const override { return &release; }
  void copy_data(void* to, const void* from, size_t size) const override { default_copy_data(to, from, size); }
} memory;

struct PinnedMemory final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    auto* data = static_cast<char*>(calloc(size + 1, 1));
    const std::lock_guard<std::mutex> held(pinned_lock);
    pinned[data] = size + 1;
    return {data, data, &release, c10::Device(c10::DeviceType::CPU)};
  }
  static void release(void* data) {
    const std::lock_guard<std::mutex> held(pinned_lock);
    pinned.erase(static_cast<char*>(data));
    free(data);
  }
  c10::DeleterFnPtr raw_deleter() const override { return &release; }
  void copy_data(void* to, const void* from, size_t size) const override { default_copy_data(to, from, size); }
} pinned_memory;

bool is_pinned(const void* data) {
  const std::lock_guard<std::mutex> held(pinned_lock);
  auto after = pinned.upper_bound(static_cast<const char*>(data));
  if (after == pinned.begin()) return false;
  const auto [start, size] = *std::prev(after);
  return data < start + size;
}

// CUDA refuses a copy that leaves the pinned range in which it begins.
bool leaves_pinned_range(const void* data, size_t size_bytes) {
  const std::lock_guard<std::mutex> held(pinned_lock);
  const auto* first = static_cast<const char*>(data);
  const auto [start, size] = *std::prev(pinned.upper_bound(first));
  return first + size_bytes > start + size;
}

// Asynchronous copies between the device and pinned memory, oldest first.

struct Copy {
  StreamKey stream;
  uint64_t tick;
  bool is_to_host;
  at::Tensor host, value;
};
struct Event {
  Clock clock;
  bool was_asked;
};
std::mutex copies_lock;
auto& copies = *new std::deque<Copy>;

void complete(const Clock& clock) {
  std::vector<Copy> done;  // freed after the lock is released, because that may need the GIL
  const std::lock_guard<std::mutex> held(copies_lock);
  const c10::impl::ExcludeDispatchKeyGuard no_modes(c10::python_ks);
  const at::AutoDispatchBelowADInplaceOrView below;
  auto known = timeline.host_waits(clock);
  const auto is_due = [&](const Copy& copy) { return copy.tick <= known[copy.stream]; };
  std::copy_if(copies.begin(), copies.end(), std::back_inserter(done), is_due);
  std::erase_if(copies, is_due);
  for (const auto& copy : done) {
    if (copy.is_to_host) {
      copy.host.copy_(copy.value);
    } else {
      const bool is_same = memcmp(copy.host.contiguous().const_data_ptr(), copy.value.const_data_ptr(), copy.value.nbytes()) == 0;
      TORCH_CHECK(is_same, "race: pinned memory changed while it was being copied to the device");
    }
  }
}

void wait_for(const Clock& clock) {
  require_working();
  ++num_waits;
  complete(clock);
}

// These two return the error codes of cudaHostRegister and cudaHostUnregister.

int64_t host_register(int64_t address, int64_t size) {
  const auto* data = reinterpret_cast<const char*>(address);
  if (data == nullptr || size <= 0) return 1;
  const std::lock_guard<std::mutex> held(pinned_lock);
  for (const auto& [start, length] : pinned) {
    if (start < data + size && data < start + length) return 712;
  }
  pinned[data] = size;
  return 0;
}

int64_t host_unregister(int64_t address) {
  const std::scoped_lock held(copies_lock, pinned_lock);
  const auto found = pinned.find(reinterpret_cast<const char*>(address));
  if (found == pinned.end()) return 713;
  for (const auto& copy : copies) {
    const void* data = copy.host.const_data_ptr();
    TORCH_CHECK(data < found->first || data >= found->first + found->second, "race: memory was unpinned during a copy");
  }
  pinned.erase(found);
  return 0;
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return KIND; }
  c10::Device getDevice() const override { return c10::Device(KIND, current_device); }
  c10::Device exchangeDevice(c10::Device next) const override {
    const auto before = getDevice();
    setDevice(next);
    return before;
  }
  void setDevice(c10::Device next) const override {
    TORCH_CHECK(next.index() < NUM_DEVICES, "there is no device ", next);
    uncheckedSetDevice(next);
  }
  void uncheckedSetDevice(c10::Device next) const noexcept override {
    if (next.has_index()) current_device = next.index();
  }
  c10::DeviceIndex deviceCount() const noexcept override { return NUM_DEVICES; }

  c10::Stream getStream(c10::Device device) const override { return stream_of(device); }
  c10::Stream getDefaultStream(c10::Device device) const override { return c10::Stream(c10::Stream::DEFAULT, device); }
  c10::Stream getNewStream(c10::Device device, int) const override {
    TORCH_CHECK(!is_beside_hung_kernel(), "a stream was created beside a hung kernel");
    static std::atomic<c10::StreamId> last{0};
    return c10::Stream(c10::Stream::UNSAFE, c10::Device(KIND, device.has_index() ? device.index() : current_device), ++last);
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override { return getNewStream(device, 0); }
  c10::Stream exchangeStream(c10::Stream next) const override {
    const auto before = stream_of(next.device());
    current_stream.at(next.device_index()) = next.id();
    return before;
  }
  bool queryStream(const c10::Stream& stream) const override {
    require_working();
    if (stream.id() == 0 && is_beside_hung_kernel()) return false;
    const auto key = key_of(stream);
    const bool was_idle = timeline.now(key)[key] <= timeline.host_waits({})[key];
    if (!was_idle && !std::exchange(was_stream_asked, true)) return false;
    was_stream_asked = false;
    complete(timeline.now(key));
    return true;
  }
  void synchronizeStream(const c10::Stream& stream) const override { wait_for(timeline.now(key_of(stream))); }
  void synchronizeDevice(c10::DeviceIndex device) const override { wait_for(timeline.now_on_device(device)); }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex, c10::EventFlag) const override {
    delete static_cast<Event*>(*event);
    *event = new Event{timeline.now(key_of(stream)), false};
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }
  void block(void* event, const c10::Stream& stream) const override {
    if (event != nullptr) timeline.stream_waits(key_of(stream), static_cast<Event*>(event)->clock);
  }
  bool queryEvent(void* event) const override {  // the first answer is always "not yet"
    auto* one = static_cast<Event*>(event);
    if (one == nullptr) return true;
    if (!std::exchange(one->was_asked, true)) return false;
    complete(one->clock);
    return true;
  }
  void synchronizeEvent(void* event) const override {
    if (event != nullptr) wait_for(static_cast<Event*>(event)->clock);
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    timeline.record_stream(data.get(), key_of(stream));
  }

  static inline thread_local bool was_stream_asked = false;
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard)

// Random numbers

struct Generator final : at::CPUGeneratorImpl {
  explicit Generator(c10::DeviceIndex index) {
    device_ = c10::Device(KIND, index);
    key_set_ = c10::DispatchKeySet(c10::DispatchKey::PrivateUse1);
  }
};

const at::Generator& generator_of(c10::DeviceIndex index) {
  static std::array<at::Generator, NUM_DEVICES> all{
      at::make_generator<Generator>(0), at::make_generator<Generator>(1), at::make_generator<Generator>(2)};
  return all.at(index < 0 ? current_device : index);
}

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return is_used; }
  c10::DeviceIndex deviceCount() const override { return NUM_DEVICES; }
  c10::DeviceIndex getCurrentDevice() const override { return current_device; }
  void setCurrentDevice(c10::DeviceIndex index) const override { Guard().setDevice(c10::Device(KIND, index)); }
  c10::DeviceIndex exchangeDevice(c10::DeviceIndex index) const override {
    return Guard().exchangeDevice(c10::Device(KIND, index)).index();
  }
  c10::DeviceIndex maybeExchangeDevice(c10::DeviceIndex index) const override { return exchangeDevice(index); }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t size) const override {
    const c10::DeviceGuard guard(storage.device());
    auto data = memory.allocate(size);
    if (const auto kept = std::min(size, storage.nbytes())) memcpy(data.get(), storage.data(), kept);
    storage.set_data_ptr_noswap(std::move(data));
    storage.set_nbytes(size);
  }
  bool isPinnedPtr(const void* data) const override { return is_pinned(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex index) const override { return generator_of(index); }
  at::Generator getNewGenerator(c10::DeviceIndex index) const override {
    return at::make_generator<Generator>(index < 0 ? current_device : index);
  }
};

// Kernels: those of the host, on the same memory.

at::Tensor shaped(const at::Tensor& like, c10::Storage storage, c10::DispatchKey key) {
  auto made = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(key), like.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  return made;
}

at::Tensor on_host(const at::Tensor& tensor) {
  const auto& storage = tensor.storage();
  c10::DataPtr data(storage.mutable_data(), c10::DeviceType::CPU);
  c10::Storage same(c10::Storage::use_byte_size_t(), storage.nbytes(), std::move(data), c10::GetCPUAllocator(), true);
  return shaped(tensor, std::move(same), c10::DispatchKey::CPU);
}

at::Tensor on_device(const at::Tensor& host, c10::DeviceIndex index) {
  TORCH_CHECK(!host.numel() || !is_beside_hung_kernel(), "memory was allocated beside a hung kernel");
  require_room(host.storage().nbytes());
  auto* keeper = new c10::Storage(host.storage());
  const auto release = [](void* held) {
    timeline.freed(static_cast<c10::Storage*>(held)->data());
    delete static_cast<c10::Storage*>(held);
  };
  c10::DataPtr data(keeper->mutable_data(), keeper, release, c10::Device(KIND, index));
  timeline.allocated(data.get(), keeper->nbytes(), key_of(stream_of(data.device())));
  c10::Storage same(c10::Storage::use_byte_size_t(), keeper->nbytes(), std::move(data), &memory, true);
  return shaped(host, std::move(same), c10::DispatchKey::PrivateUse1);
}

// What a kernel was given: each tensor of the device, and the same memory as the host sees it.
struct Given {
  std::string kernel;
  bool writes = false, may_be_on_host = false;  // of the argument that is lent next
  std::vector<std::pair<at::Tensor, at::Tensor>> pairs;

  at::Tensor lend(const at::Tensor& tensor) {
    if (!tensor.defined()) return tensor;
    if (!tensor.is_privateuseone()) {
      TORCH_CHECK(may_be_on_host || tensor.dim() == 0, kernel, " expected all tensors to be on the same device");
      return tensor;
    }
    touch(tensor, writes, kernel);
    pairs.emplace_back(tensor, on_host(tensor));
    return pairs.back().second;
  }

  c10::IValue lend(const c10::IValue& value) {
    if (value.isTensor()) return lend(value.toTensor());
    if (value.isTensorList()) {
      c10::List<at::Tensor> lent;
      for (const at::Tensor& one : value.toTensorList()) lent.push_back(lend(one));
      return lent;
    }
    if (value.isOptionalTensorList()) {
      c10::List<std::optional<at::Tensor>> lent;
      for (const std::optional<at::Tensor>& one : value.toOptionalTensorList()) {
        lent.push_back(one.has_value() ? std::optional<at::Tensor>(lend(*one)) : one);
      }
      return lent;
    }
    if (value.isDevice()) return c10::Device(c10::DeviceType::CPU);
    return value;
  }

  // An output that had to grow lies elsewhere now.
  void settle() {
    for (auto& [tensor, host] : pairs) {
      if (host.sizes() == tensor.sizes()) continue;
      if (host.storage().data() != tensor.storage().data()) {
        tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(on_device(host, static_cast<c10::DeviceIndex>(tensor.get_device())).storage());
      }
      tensor.unsafeGetTensorImpl()->set_sizes_and_strides(host.sizes(), host.strides(), host.storage_offset());
    }
  }

  at::Tensor take(const at::Tensor& host) {
    if (!host.defined()) return host;
    for (auto& [tensor, seen] : pairs) {
      if (host.is_same(seen)) return tensor;
      if (host.is_alias_of(seen)) return shaped(host, tensor.storage(), c10::DispatchKey::PrivateUse1);
    }
    auto made = on_device(host, pairs.empty() ? current_device : static_cast<c10::DeviceIndex>(pairs[0].first.get_device()));
    touch(made, true, kernel);
    return made;
  }
};

void run_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  static std::mutex random_lock;
  const auto num_arguments = op.schema().arguments().size();
  static const std::set<std::string> blocking{"aten::_local_scalar_dense", "aten::equal", "aten::masked_select", "aten::nonzero"};
  Given given{op.schema().name()};
  std::optional<at::Generator> own;
  auto argument = op.schema().arguments().begin();
  for (auto& value : torch::jit::last(*stack, num_arguments)) {
    given.writes = argument->alias_info() != nullptr && argument->alias_info()->isWrite();
    given.may_be_on_host = (argument++)->name() == "indices";
    const_cast<c10::IValue&>(value) = value.isGenerator() ? (own = value.toGenerator(), c10::IValue()) : given.lend(value);
  }
  if (op.hasTag(at::Tag::nondeterministic_seeded)) {
    const std::lock_guard<std::mutex> held(random_lock);
    auto random = own.value_or(generator_of(given.pairs.empty() ? -1 : given.pairs[0].first.get_device()));
    auto host = at::detail::getDefaultCPUGenerator();
    const auto before = host.get_state();
    host.set_state(random.get_state());
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
    random.set_state(host.get_state());
    host.set_state(before);
  } else {
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
  }
  if (blocking.contains(given.kernel)) Guard().synchronizeStream(stream_of(given.pairs[0].first.device()));
  if (given.kernel == "aten::linalg_vector_norm" && reinterpret_cast<uintptr_t>(given.pairs[0].second.const_data_ptr()) % 16 != 0) {
    const auto& norm = stack->back().toTensor();  // CUDA adds in another order where it cannot use vector loads
    norm.nextafter_(norm.mul(2));
  }
  if (noise > 0 && given.kernel.find("backward") != std::string::npos && !op.schema().returns().empty()) {
    const auto& first = torch::jit::last(*stack, op.schema().returns().size())[0];
    std::random_device dice;
    if (first.isTensor() && first.toTensor().defined()) first.toTensor().mul_(std::normal_distribution<>(1, noise)(dice));
  }
  given.settle();
  for (auto& value : torch::jit::last(*stack, op.schema().returns().size())) {
    auto& out = const_cast<c10::IValue&>(value);
    if (value.isTensor()) {
      out = given.take(value.toTensor());
    } else if (value.isTensorList()) {
      c10::List<at::Tensor> taken;
      for (const at::Tensor& one : value.toTensorList()) taken.push_back(given.take(one));
      out = taken;
    }
  }
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  Given given{"a copy", false, true};
  const auto source = given.lend(from);
  given.writes = true;
  const auto target = given.lend(to);
  if (from.is_cpu() == to.is_cpu() || to.numel() == 0) {
    target.copy_(source);
    return to;
  }
  const auto &host = to.is_cpu() ? to : from, &device = to.is_cpu() ? from : to;
  const auto stream = key_of(stream_of(device.device()));
  const bool is_direct = is_pinned(host.const_data_ptr());
  TORCH_CHECK(!(is_direct && host.is_contiguous() && leaves_pinned_range(host.const_data_ptr(), host.nbytes())), "invalid argument");
  (is_direct ? pinned_bytes : unpinned_bytes) += to.nbytes();
  if (non_blocking && is_direct) {
    if (!to.is_cpu()) target.copy_(source);
    Copy copy{stream, timeline.now(stream)[stream], to.is_cpu(), host, source.clone(at::MemoryFormat::Contiguous)};
    const std::lock_guard<std::mutex> held(copies_lock);
    auto tick = copy.tick;
    copies.push_back(std::move(copy));
    int64_t queued = 0;
    for (auto one = copies.rbegin(); one != copies.rend() && stream.second != 0; ++one) {
      if (one->stream != stream) continue;
      if (!one->is_to_host || one->tick != tick--) break;
      queued += one->value.nbytes();
    }
    burst_bytes = std::max<int64_t>(burst_bytes, queued);
  } else {
    if (to.is_cpu() || !non_blocking) wait_for(timeline.now(stream));
    target.copy_(source);
  }
  return to;
}

at::Tensor empty(
    c10::SymIntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>, std::optional<at::Device> device,
    std::optional<bool>, std::optional<at::MemoryFormat> format) {
  const c10::DeviceGuard guard(device.value_or(c10::Device(KIND, current_device)));
  return at::detail::empty_generic_symint(
      size, &memory, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1), dtype.value_or(at::get_default_dtype_as_scalartype()), format);
}

at::Tensor empty_strided(
    c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
    std::optional<at::Device> device, std::optional<bool>) {
  const c10::DeviceGuard guard(device.value_or(c10::Device(KIND, current_device)));
  return at::detail::empty_strided_generic(
      size, stride, &memory, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
      dtype.value_or(at::get_default_dtype_as_scalartype()));
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&run_on_host>());
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("_copy_from", copy_from);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("view", at::native::view);
  library.impl("_reshape_alias", at::native::_reshape_alias);
  library.impl("resize_", at::native::resize_);
  library.impl("set_.source_Storage", static_cast<at::Tensor& (*)(at::Tensor&, at::Storage)>(at::native::set_));
  library.impl("set_.source_Storage_storage_offset", at::native::set_storage_cpu_);
  library.impl("set_.source_Tensor", at::native::set_tensor_);
  library.impl("record_stream", +[](at::Tensor& tensor, c10::Stream stream) {
    Guard().recordDataPtrOnStream(tensor.storage().data_ptr(), stream);
  });
}

TORCH_LIBRARY(standin, library) {
  library.def("is_used() -> bool", +[]() -> bool { return is_used; });
  library.def("fail(str error) -> ()", +[](std::string error) {
    sticky_error = std::move(error);
    has_failed = true;
  });
  library.def("set_hung(bool is_hung) -> ()", +[](bool is_hung) { hung_thread = is_hung ? std::this_thread::get_id() : std::thread::id(); });
  library.def("host_register(int address, int size) -> int", host_register);
  library.def("host_unregister(int address) -> int", host_unregister);
  library.def("counters() -> int[]", +[]() -> std::vector<int64_t> {
    return {num_waits, pinned_bytes, unpinned_bytes, timeline.allocated_bytes, timeline.peak_bytes};
  });
  library.def("locked_bytes() -> int", locked_bytes);
  library.def("take_burst() -> int", +[]() -> int64_t { return burst_bytes.exchange(0); });
  library.def("set_limit(int size) -> ()", +[](int64_t size) { limit_bytes = size; });
  library.def("set_noise(float share) -> ()", +[](double share) { noise = share; });
  library.def("reset_peak() -> ()", +[]() { timeline.peak_bytes = timeline.allocated_bytes.load(); });
  library.def("borrow(Tensor tensor, bool writes) -> Tensor", +[](const at::Tensor& tensor, bool writes) {
    return Given{"a collective", writes}.lend(tensor);
  });
  library.def("get_rng_state(int device) -> Tensor", +[](int64_t device) { return generator_of(device).get_state(); });
  library.def("set_rng_state(int device, Tensor state) -> ()", +[](int64_t device, const at::Tensor& state) {
    auto generator = generator_of(device);
    generator.set_state(state);
  });
}

const bool is_registered = [] {
  static Hooks hooks;
  at::RegisterPrivateUse1HooksInterface(&hooks);
  c10::SetAllocator(KIND, &memory);
  return true;
}();

}  // namespace
