// Runs each CUDA operator of ATen as its CPU kernel, in a task on the current stream.
//
// A launch must return tensors before the task has run. Their shapes come from a rehearsal on
// constants, which also raises the errors that a real launch would. Whatever the task itself raises
// depends on the data, and becomes a device-side assertion. A task holds addresses and no tensors,
// so it does not keep the allocator from reusing their memory.
#include <ATen/ATen.h>
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Parallel.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/cuda/CUDAGeneratorImpl.h>
#include <ATen/native/transformers/attention.h>
#include <ATen/ops/copy_native.h>
#include <c10/cuda/CUDAGuard.h>
#include <torch/library.h>
#include <unistd.h>

#include <random>
#include <set>
#include <shared_mutex>
#include <sstream>

#include "emulator.h"

namespace {

using at::Tensor;
using c10::DispatchKey;
using c10::IValue;
using c10::OperatorHandle;
using torch::jit::Stack;
using Names = const std::set<std::string>;
using Maybe = const std::optional<Tensor>&;

Names WITHOUT_KERNEL = {"empty", "empty_strided", "resize_", "_resize_output_", "set_", "is_set_to", "zero_",
                        "record_stream", "_local_scalar_dense", "_efficientzerotensor", "is_pinned", "_pin_memory"};
Names BYPASSING_DISPATCHER = {"convolution", "_convolution", "convolution_backward"};
Names TAKING_HOST_TENSORS = {"index", "_index_put_impl_", "_ctc_loss", "_ctc_loss_backward"};
// torch.use_deterministic_algorithms lists these as adding in any order.
Names WITH_ATOMICS = {"convolution_backward", "index_add", "index_add_", "scatter_add", "scatter_add_",
                      "_index_put_impl_", "embedding_dense_backward"};

std::shared_mutex exit_mutex;  // No kernel may run while the exit destroys the dispatcher.

// Below autograd, autocast and all modes, as a kernel is.
struct KernelScope {
  KernelScope() { at::internal::lazy_init_num_threads(); }
  c10::impl::ForceDispatchKeyGuard guard{c10::default_included_set,
                                         c10::default_excluded_set | c10::autograd_dispatch_keyset_with_ADInplaceOrView};
};

IValue converted(const IValue& value, const std::function<Tensor(const Tensor&)>& convert) {
  if (value.isTensor() && value.toTensor().defined()) return convert(value.toTensor());
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  c10::impl::GenericList items(value.toList().elementType());
  for (const IValue& item : value.toListRef()) items.push_back(converted(item, convert));
  return items;
}

std::vector<Tensor> tensors_of(c10::ArrayRef<IValue> values) {
  std::vector<Tensor> tensors;
  for (const IValue& value : values) converted(value, [&](const Tensor& one) { return tensors.emplace_back(one); });
  return tensors;
}

Tensor laid_out_like(const Tensor& model, c10::Storage storage, int64_t offset) {
  auto made = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(DispatchKey::CPU), model.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(model.sizes(), model.strides(), offset);
  made._set_conj(model.is_conj()), made._set_neg(model.is_neg());
  return made;
}

int64_t extent_of(const Tensor& tensor) { return at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), 1); }

// A launch takes a tensor of the host by value.
Tensor copy_of_host(const Tensor& tensor) { return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone(); }

// Tensors of the host on the bytes of those of the device. Those that share a storage still do.
class Aliases {
 public:
  Tensor operator()(const Tensor& tensor) {
    if (!tensor.is_cuda()) return copy_of_host(tensor);
    const c10::Storage& theirs = tensor.storage();
    if (tensor.numel() && (tensor.storage_offset() + extent_of(tensor)) * tensor.itemsize() > theirs.nbytes()) {
      emulator::poison(cudaErrorIllegalAddress, tensor.get_device());  // such as a parameter that FSDP has freed
      C10_CUDA_CHECK(emulator::use_device());
    }
    c10::Storage& ours = storages_[theirs.unsafeGetStorageImpl()];
    if (!ours) ours = c10::Storage({}, theirs.nbytes(), c10::DataPtr(emulator::bytes_at(theirs.data()), at::kCPU));
    return laid_out_like(tensor, ours, tensor.storage_offset());
  }

 private:
  std::map<c10::StorageImpl*, c10::Storage> storages_;
};

// Takes numbers from the device's real generator. In a graph, its seed and offset are on the device.
struct Draw {
  at::PhiloxCudaState state;

  at::Generator generator() const {
    auto read = [&](auto payload) { return state.captured_ ? *static_cast<uint64_t*>(emulator::bytes_at(payload.ptr)) : payload.val; };
    uint64_t seed = read(state.seed_), offset = read(state.offset_) + state.offset_intragraph_;
    std::seed_seq sequence{seed, seed >> 32, offset, offset >> 32};
    return at::detail::createCPUGenerator(std::mt19937_64(sequence)());
  }
};

void add_noise(const Tensor& tensor) {
  if (tensor.scalar_type() != at::kFloat) return;
  at::Generator generator = at::detail::createCPUGenerator(std::random_device{}());
  tensor.mul_(at::randint(-1, 2, tensor.sizes(), generator, at::kFloat).mul_(0x1p-23).add_(1));
}

class Launch {
 public:
  Launch(const OperatorHandle& op, Stack arguments)
      : op_(op), name_(op.schema().name().substr(strlen("aten::"))), arguments_(std::move(arguments)), guard_(device()) {}

  Stack run() {
    C10_CUDA_CHECK(emulator::use_device());
    emulator::Stream* stream = emulator::find_stream(c10::cuda::getCurrentCUDAStream());
    emulator::counts.launches++;
    Kernel kernel{op_, {}, {}, draw(), is_noisy()};
    for (size_t at = 0; at < arguments_.size(); at++)
      if (declared(at).is_out() && arguments_[at].isTensor() && !arguments_[at].toTensor().numel()) kernel.unsized.push_back(at);
    Aliases aliases;
    kernel.arguments = on_host(std::ref(aliases));

    std::optional<Outcome> computed;
    if (needs_data()) {
      C10_CUDA_CHECK(emulator::synchronize(stream));
      try {
        computed = kernel.call(kernel.arguments);
      } catch (const std::exception& error) {
        rehearse(kernel);
        kernel.assertion_failed(error);
        C10_CUDA_CHECK(emulator::use_device());
      }
    }
    Stack results = allocate(computed ? *computed : shapes(kernel));
    std::vector<Tensor> targets = kernel.new_tensors({arguments_, results});
    for (Tensor& target : targets) target = Aliases()(target);
    emulator::submit(stream, [kernel, computed, targets] {
      std::shared_lock is_not_exiting(exit_mutex);
      try {
        std::vector<Tensor> values = kernel.new_tensors(computed ? *computed : kernel.call(kernel.arguments));
        KernelScope scope;
        for (size_t at = 0; at < targets.size(); at++) targets[at].copy_(values[at]);
      } catch (const std::exception& error) {
        kernel.assertion_failed(error);
      }
    });
    return results;
  }

 private:
  struct Outcome {
    Stack arguments, results;
  };

  struct Kernel {
    OperatorHandle op;
    Stack arguments;
    std::vector<size_t> unsized;  // the arguments `out=` that get their size from the operator
    std::optional<Draw> draw;
    bool is_noisy;

    Outcome call(Stack given, bool is_rehearsal = false) const {
      KernelScope scope;
      for (size_t at : unsized) given[at] = at::empty(given[at].toTensor().sizes(), given[at].toTensor().options());
      if (draw)
        given[*op.schema().argumentIndexWithName("generator")] = is_rehearsal ? at::detail::createCPUGenerator() : draw->generator();
      Outcome outcome{given, given};
      op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), &outcome.results);
      if (is_noisy) std::ranges::for_each(tensors_of(outcome.results), add_noise);
      return outcome;
    }

    // What the CPU kernel allocates, and what must therefore be copied to the device.
    std::vector<Tensor> new_tensors(const Outcome& outcome) const {
      Stack values;
      for (size_t at : unsized) values.push_back(outcome.arguments[at]);
      for (size_t at = 0; at < outcome.results.size(); at++)
        if (!op.schema().returns()[at].alias_info()) values.push_back(outcome.results[at]);
      return tensors_of(values);
    }

    void assertion_failed(const std::exception& error) const {
      std::string text = error.what();
      fprintf(stderr, "%s: block: [0,0,0], thread: [0,0,0] Assertion `%s` failed.\n", op.schema().name().c_str(),
              text.substr(0, text.find('\n')).c_str());
      emulator::poison(cudaErrorAssert, emulator::current_device());
    }
  };

  const c10::Argument& declared(size_t at) const { return op_.schema().arguments()[at]; }

  c10::Device device() const {
    std::vector<Tensor> tensors = tensors_of(arguments_);
    auto first = std::ranges::find_if(tensors, &Tensor::is_cuda);
    auto named = std::ranges::find_if(arguments_, &IValue::isDevice);
    c10::Device found = first != tensors.end() ? first->device() : named != arguments_.end() ? named->toDevice() : at::kCUDA;
    if (!found.has_index()) found.set_index(c10::cuda::current_device());
    for (const Tensor& tensor : tensors)
      TORCH_CHECK(tensor.device() == found || (tensor.is_cpu() && (!tensor.dim() || TAKING_HOST_TENSORS.contains(name_))),
                  "Expected all tensors to be on the same device, but found at least two devices, ", found, " and ",
                  tensor.device(), "!");
    return found;
  }

  std::optional<Draw> draw() const {
    auto at = op_.schema().argumentIndexWithName("generator");
    if (!at) return {};
    auto* generator = at::get_generator_or_default<at::CUDAGeneratorImpl>(arguments_[*at].toOptional<at::Generator>(),
                                                                          at::cuda::detail::getDefaultCUDAGenerator());
    std::lock_guard lock(generator->mutex_);
    return Draw{generator->philox_cuda_state(4)};
  }

  bool is_noisy() const {
    return WITH_ATOMICS.contains(name_) && emulator::setting("NOISE", 0) && !at::globalContext().deterministicAlgorithms();
  }

  // The host waits for such an operator on a real device too.
  bool needs_data() const {
    if (name_ == "index")
      return std::ranges::any_of(tensors_of(arguments_[1]), [](const Tensor& index) { return index.itemsize() == 1; });
    auto is_number = [](const c10::Argument& result) { return result.type()->str().find("Tensor") == std::string::npos; };
    return std::ranges::any_of(op_.schema().returns(), is_number) || op_.hasTag(at::Tag::dynamic_output_shape) ||
           op_.hasTag(at::Tag::data_dependent_output);
  }

  Stack on_host(const std::function<Tensor(const Tensor&)>& convert) const {
    KernelScope scope;
    Stack stack;
    for (const IValue& value : arguments_) stack.push_back(value.isDevice() ? c10::Device(at::kCPU) : converted(value, convert));
    return stack;
  }

  // Zeros are valid indices, and ones are valid divisors and probabilities.
  Outcome rehearse(const Kernel& kernel, int constant = 0) const try {
    auto filled = [&](const Tensor& tensor) {
      if (!tensor.is_cuda()) return copy_of_host(tensor);
      return laid_out_like(tensor, at::full({extent_of(tensor)}, constant, tensor.options().device(at::kCPU)).storage(), 0);
    };
    return kernel.call(on_host(filled), true);
  } catch (const std::exception&) {
    if (constant) throw;
    return rehearse(kernel, 1);
  }

  // Returns an outcome without data. Equal launches share a rehearsal.
  Outcome shapes(const Kernel& kernel) const {
    if (name_ == "copy_" || name_ == "fill_" || (name_.ends_with("_") && op_.schema().returns().empty()))
      return {arguments_, Stack(op_.schema().returns().size())};
    static auto& known = *new std::map<std::string, Outcome>;
    static std::mutex mutex;
    std::ostringstream key;
    key << op_.operator_name() << at::get_default_dtype();
    for (const IValue& value : arguments_) {
      std::vector<Tensor> tensors = tensors_of(value);
      if (tensors.empty() && !value.isTensor() && !value.isGenerator()) key << value;
      for (const Tensor& one : tensors) key << one.dtype() << one.sizes() << one.strides() << one.is_cuda();
      key << ';';
    }
    if (std::lock_guard lock(mutex); known.contains(key.str())) return known[key.str()];
    Outcome outcome = rehearse(kernel);
    for (Stack* stack : {&outcome.arguments, &outcome.results})
      for (IValue& value : *stack) value = converted(value, [](const Tensor& one) { return laid_out_like(one, c10::Storage({}, 0, c10::DataPtr(nullptr, at::kCPU)), 0); });
    std::lock_guard lock(mutex);
    return known[key.str()] = outcome;
  }

  // Gives the written arguments their sizes, and returns the results on the device.
  Stack allocate(const Outcome& outcome) const {
    for (size_t at = 0; at < arguments_.size(); at++) {
      const c10::AliasInfo* alias = declared(at).alias_info();
      if (!alias || !alias->isWrite() || !arguments_[at].isTensor() || !arguments_[at].toTensor().defined()) continue;
      at::IntArrayRef sizes = outcome.arguments[at].toTensor().sizes();
      if (arguments_[at].toTensor().sizes() != sizes) arguments_[at].toTensor().resize_(sizes);
    }
    auto on_device = [&](const Tensor& model) {
      auto options = model.options().device(guard_.current_device());
      return model.is_non_overlapping_and_dense() ? at::empty_strided(model.sizes(), model.strides(), options)
                                                  : at::empty(model.sizes(), options);
    };
    Stack results;
    for (size_t number = 0; number < outcome.results.size(); number++) {
      const c10::AliasInfo* alias = op_.schema().returns()[number].alias_info();
      size_t at = 0;
      while (alias && !(declared(at).alias_info() && *declared(at).alias_info() == *alias)) at++;
      results.push_back(alias ? arguments_[at] : converted(outcome.results[number], on_device));
    }
    return results;
  }

  const OperatorHandle& op_;
  std::string name_;
  Stack arguments_;
  c10::cuda::CUDAGuard guard_;
};

void launch(const OperatorHandle& op, Stack* stack) {
  for (IValue& result : Launch(op, torch::jit::pop(*stack, op.schema().arguments().size())).run()) stack->push_back(result);
}

// Operators whose CPU kernel differs from that of CUDA

// torch's own code makes the transfers, with its events and its rules for pinned memory.
void launch_copy(const OperatorHandle& op, Stack* stack) {
  Tensor to = torch::jit::peek(*stack, 0, 3).toTensor(), from = torch::jit::peek(*stack, 1, 3).toTensor();
  auto form = [](const Tensor& one) { return std::tuple(one.scalar_type(), one.sizes().vec(), one.is_conj(), one.is_neg()); };
  bool is_transfer = to.device() != from.device() || (form(to) == form(from) && to.is_contiguous() && from.is_contiguous());
  if (!is_transfer && !from._is_zerotensor()) return launch(op, stack);
  at::native::copy_(to, from, stack->back().toBool());
  torch::jit::drop(*stack, 2);
}

// Lists that span devices take torch's slow path, which is the CPU's.
void launch_foreach(const OperatorHandle& op, Stack* stack) {
  std::vector<Tensor> tensors = tensors_of(torch::jit::last(*stack, op.schema().arguments().size()));
  bool is_one_device = std::ranges::all_of(tensors, [&](const Tensor& one) { return one.device() == tensors[0].device(); });
  is_one_device ? launch(op, stack) : op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
}

// On the CPU, a softmax cannot widen its input.
void launch_softmax(const OperatorHandle& op, Stack* stack) {
  IValue& input = torch::jit::peek(*stack, 0, 3);
  if (std::exchange(stack->back(), false).toBool()) input = input.toTensor().to(at::kFloat);
  launch(op, stack);
}
void launch_softmax_backward(const OperatorHandle& op, Stack* stack) {
  IValue of_input = std::exchange(stack->back(), torch::jit::peek(*stack, 0, 4).toTensor().scalar_type());
  launch(op, stack);
  stack->back() = stack->back().toTensor().to(of_input.toScalarType());
}

std::tuple<Tensor, Tensor> dropout(const Tensor& input, double p, std::optional<bool> is_training) {
  double kept = is_training.value_or(true) ? 1 - p : 1;
  Tensor mask = at::empty_like(input, at::kBool).bernoulli_(kept);
  return {input * mask * (kept ? 1 / kept : 0), mask};
}

std::tuple<Tensor, Tensor, Tensor, Tensor> batch_norm(const Tensor& input, const Tensor& weight, Maybe bias, Maybe mean,
                                                      Maybe variance, bool is_training, double momentum, double epsilon) {
  auto [output, saved_mean, saved_scale] = at::native_batch_norm(input, weight, bias, mean, variance, is_training, momentum, epsilon);
  return {output, saved_mean, saved_scale, input.new_empty({0}, at::kByte)};
}
std::tuple<Tensor, Tensor, Tensor> batch_norm_backward(const Tensor& input, const Tensor& gradient, const Tensor& weight, Maybe mean,
                                                       Maybe variance, Maybe saved_mean, Maybe saved_scale, double epsilon, const Tensor&) {
  return at::native_batch_norm_backward(gradient, input, weight, mean, variance, saved_mean, saved_scale, true, epsilon, {true, true, true});
}

// With n = x * s and g = dy * w, dx is s * (g - n * mean(g * n)).
std::tuple<Tensor, Tensor> rms_norm_backward(const Tensor& gradient, const Tensor& input, at::IntArrayRef shape, const Tensor& scale,
                                             Maybe weight, std::array<bool, 2>) {
  std::vector<int64_t> dimensions(shape.size());
  std::iota(dimensions.begin(), dimensions.end(), -std::ssize(shape));
  bool is_affine = weight && weight->defined();
  Tensor n = input * scale, g = is_affine ? gradient * *weight : gradient;
  Tensor of_input = scale * (g - n * (g * n).mean(dimensions, true));
  return {of_input.to(input.dtype()), is_affine ? (gradient * n).sum_to_size(shape).to(weight->dtype()) : Tensor()};
}

int64_t choose_attention(const Tensor&, const Tensor&, const Tensor&, Maybe, double, bool, std::optional<double>, bool) {
  return int64_t(at::SDPBackend::math);
}

std::optional<torch::CppFunction> replacement(const OperatorHandle& op) {
  using Function = torch::CppFunction;
  std::string name = op.schema().name().substr(strlen("aten::"));
  if (op.schema().overload_name().empty()) {
    if (name == "copy_") return Function::makeFromBoxedFunction<launch_copy>();
    if (name == "_softmax" || name == "_log_softmax") return Function::makeFromBoxedFunction<launch_softmax>();
    if (name == "_softmax_backward_data" || name == "_log_softmax_backward_data")
      return Function::makeFromBoxedFunction<launch_softmax_backward>();
    if (name == "native_dropout") return Function(dropout);
    if (name == "cudnn_batch_norm") return Function(batch_norm);
    if (name == "cudnn_batch_norm_backward") return Function(batch_norm_backward);
    if (name == "_fused_rms_norm_backward") return Function(rms_norm_backward);
    if (name == "_fused_sdp_choice") return Function(choose_attention);
  }
  auto is_view = [](const c10::Argument& result) { return result.alias_info() && !result.alias_info()->isWrite(); };
  bool has_kernel = op.hasKernelForDispatchKey(DispatchKey::CUDA) || BYPASSING_DISPATCHER.contains(name);
  if (!has_kernel || WITHOUT_KERNEL.contains(name) || std::ranges::any_of(op.schema().returns(), is_view)) return {};
  return name.starts_with("_foreach_") ? Function::makeFromBoxedFunction<launch_foreach>() : Function::makeFromBoxedFunction<launch>();
}

struct Installer : c10::WarningHandler {
  Installer() {
    c10::WarningUtils::WarningHandlerGuard silence(this);  // torch warns of each replaced kernel
    auto* library = new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
    for (const c10::OperatorName& name : c10::Dispatcher::singleton().getAllOpNames())
      if (auto op = c10::Dispatcher::singleton().findSchema(name); op && name.name.starts_with("aten::"))
        if (auto function = replacement(*op)) library->impl(c10::toString(name).c_str(), std::move(*function));
    at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(choose_attention);
    static pid_t owner = getpid();
    atexit([] {
      if (getpid() == owner) exit_mutex.lock();
    });
  }
  void process(const c10::Warning&) override {}
} installer;

}  // namespace
